use super::*;

const ELECTION: Duration = Duration::from_secs(1);

fn fitness(millis: u64, unreached: (u32, u32)) -> Fitness {
    Fitness { write_time: Some(Duration::from_millis(millis)), unreached, has_weak_link: false }
}

/// MEM-63
#[test]
fn a_clear_difference_in_time_decides_and_otherwise_the_reach() {
    let rows = [
        (fitness(100, (0, 0)), fitness(2, (0, 0)), Standing::AsGood),
        (fitness(130, (0, 0)), fitness(2, (0, 0)), Standing::Unclear),
        (fitness(200, (0, 0)), fitness(2, (0, 0)), Standing::Worse),
        (fitness(1_200, (0, 0)), fitness(2, (0, 0)), Standing::Failed),
        (Fitness::default(), fitness(2, (0, 0)), Standing::Failed),
        (fitness(2, (1, 0)), fitness(200, (0, 0)), Standing::Better),
        (fitness(3_000, (0, 0)), fitness(5_000, (0, 0)), Standing::AsGood),
        (fitness(2, (0, 0)), fitness(2, (0, 1)), Standing::Better),
        (
            Fitness { has_weak_link: true, ..fitness(2, (0, 0)) },
            fitness(2, (1, 0)),
            Standing::Unclear,
        ),
        (fitness(2, (0, 1)), fitness(2, (0, 0)), Standing::Unclear),
        (fitness(2, (1, 0)), fitness(2, (0, 2)), Standing::Worse),
        (Fitness::default(), Fitness::default(), Standing::AsGood),
    ];
    for (member, leader, expected) in rows {
        assert_eq!(member.compare(leader, ELECTION), expected, "{member:?}, {leader:?}");
    }
}

/// MEM-63: Otherwise the former leader would take its role back.
#[test]
fn a_member_that_may_take_a_role_is_never_worse_afterwards() {
    let times = (0..600).map(|step| step * 10);
    let all = Vec::from_iter(times.flat_map(|millis| [0, 1].map(|cut| fitness(millis, (cut, 0)))));
    for member in &all {
        for leader in all.iter().filter(|one| member.compare(**one, ELECTION) >= Standing::AsGood) {
            assert_ne!(
                leader.compare(*member, ELECTION),
                Standing::Better,
                "{member:?}, {leader:?}"
            );
        }
    }
}
