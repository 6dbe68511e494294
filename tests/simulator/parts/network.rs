//! The cuts, losses and duplicates of the simulated network.

use quorate_sim::network::{Delivery, Network};
use quorate_sim::rng::SimRng;
use quorate_sim::{Faults, Seed};

#[test]
fn a_cut_is_one_way_and_is_counted() {
    let mut network = Network::new(3, &Faults::none(), SimRng::new(Seed::new(1)));
    network.cut(0, 1);
    network.cut(0, 1);
    assert_eq!(network.draw_delivery(0, 1), Delivery::Lost);
    assert_ne!(network.draw_delivery(1, 0), Delivery::Lost);
    network.restore(0, 1);
    assert_eq!(network.draw_delivery(0, 1), Delivery::Lost, "the link was cut twice");
    network.restore(0, 1);
    assert_ne!(network.draw_delivery(0, 1), Delivery::Lost);
    network.cut(2, 1);
    network.heal();
    assert_ne!(network.draw_delivery(2, 1), Delivery::Lost);
}

#[test]
fn the_loss_of_a_link_is_one_way_and_heals() {
    let mut network = Network::new(2, &Faults::none(), SimRng::new(Seed::new(1)));
    let count_lost = |network: &mut Network, from, to| {
        (0..1_000).filter(|_| network.draw_delivery(from, to) == Delivery::Lost).count()
    };
    network.lose(0, 1, 300_000);
    assert!((240..360).contains(&count_lost(&mut network, 0, 1)));
    assert_eq!(count_lost(&mut network, 1, 0), 0);
    network.heal();
    assert_eq!(count_lost(&mut network, 0, 1), 0);
}

#[test]
fn loss_and_duplicates_have_the_configured_rates() {
    let faults = Faults::none().loss(500_000).duplicates(500_000);
    let mut network = Network::new(2, &faults, SimRng::new(Seed::new(1)));
    let deliveries: Vec<Delivery> = (0..1_000).map(|_| network.draw_delivery(0, 1)).collect();
    let lost = deliveries.iter().filter(|delivery| **delivery == Delivery::Lost).count();
    let twice =
        deliveries.iter().filter(|delivery| matches!(delivery, Delivery::Twice(..))).count();
    assert!((400..600).contains(&lost), "{lost}");
    assert!((180..320).contains(&twice), "{twice}");
}
