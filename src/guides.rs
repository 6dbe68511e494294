//! Guides: how to run a cluster, what the calls guarantee, and how to use them correctly.
//!
//! Start with [running a cluster](crate::guides::running_a_cluster) and the
//! [data model](crate::guides::data_model). These modules contain no code.
#![allow(missing_docs, reason = "only rustdoc reads the pages, so that an edit rebuilds nothing")]

/// Declares a module for each page, and the targets of the links between the pages.
///
/// Markdown uses the first definition of a reference, so these override the paths in a page.
/// Doctests skip these modules: `pages` in the crate root compiles the complete programs.
macro_rules! guides {
    ($($module:ident $page:literal $($anchor:literal)*;)*) => {
        #[cfg(all(doc, not(doctest)))]
        macro_rules! link_targets {
            () => {
                concat!($(
                    "[", $page, "]: crate::guides::", stringify!($module), "\n",
                    $(
                        "[", $page, "#", $anchor, "]: ",
                        "crate::guides::", stringify!($module), "#", $anchor, "\n",
                    )*
                )* "\n")
            };
        }
        $(
            #[cfg_attr(
                all(doc, not(doctest)),
                doc = concat!(link_targets!(), include_str!(concat!("../docs/", $page, ".md")))
            )]
            pub mod $module {}
        )*
    };
}

// The module, its page in `docs/`, and the anchors in it to which other guides link.
guides! {
    backups "backups";
    barriers "barriers";
    clients "clients";
    data_model "data-model";
    differences_from_etcd "differences-from-etcd";
    groups_and_shards "groups-and-shards";
    guarantees "guarantees" "damaged-values" "divergence" "founding" "full-disks";
    inspecting "inspecting" "rescue";
    jobs "jobs";
    kubernetes "kubernetes" "the-service";
    life_of_a_member "life-of-a-member" "healing" "voters-and-standbys";
    locks_and_elections "locks-and-elections" "guarantees-and-their-limits" "keeping-a-role"
        "sessions" "takeover-after-a-crash";
    metrics "metrics" "log-events";
    operations "operations" "back-up-and-restore" "diverged-members" "full-disk" "lost-quorum"
        "lost-values" "sizing";
    running_a_cluster "running-a-cluster" "certificates";
    schedules "schedules" "wrong-clocks";
    semantics "semantics" "watch";
    upgrades "upgrades" "roll-back";
    watch "watch";
}
