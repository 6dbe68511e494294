//! Guides: how to run a cluster, what the calls guarantee, and how to use them correctly.
//!
//! The [first steps](crate::guides::tutorial) are a tutorial. These modules contain no code.
#![allow(missing_docs, reason = "only rustdoc reads the pages, so that an edit rebuilds nothing")]

// The guides are modules, because a reader of docs.rs cannot open a path in the repository, and
// needs the guides of the version in use. The modules exist in every build, so that other crates
// can link to them. Links to a hosted repository would not work offline, and rustdoc could not
// check them.

/// Declares a module for each page, and defines the targets of the links between the pages.
///
/// The macro puts the targets before the text of each page. They override the file paths that the
/// page itself defines, because Markdown uses the first definition of a reference. Doctests skip
/// these modules: `pages` in the crate root compiles the complete programs.
macro_rules! guides {
    ($($module:ident $folder:literal $page:literal $($anchor:literal)*;)*) => {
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
                doc = concat!(
                    link_targets!(),
                    include_str!(concat!("../docs/", $folder, $page, ".md"))
                )
            )]
            pub mod $module {}
        )*
    };
}

// Each entry lists the module, the folder in `docs/` and the name of the page. It ends with the
// page's anchors that other guides link to.
guides! {
    administration "guides/" "administration" "alarms" "find-a-fault" "slow-calls"
        "the-page-and-the-probes" "the-right-to-administer";
    backups "guides/" "backups" "lost-quorum" "rescue-a-stopped-member" "restore";
    clients "guides/" "clients";
    data_model "guides/" "data-model";
    differences_from_etcd "reference/" "differences-from-etcd";
    groups_and_shards "guides/" "groups-and-shards";
    guarantees "reference/" "guarantees" "corrupt-values" "divergence" "bootstrap" "full-disks"
        "lost-disks-and-old-copies";
    jobs "guides/" "jobs";
    kubernetes "guides/" "kubernetes";
    life_of_a_member "reference/" "life-of-a-member" "healing" "voters-and-standbys";
    limits "reference/" "limits" "administration" "clients" "sizing";
    locks_and_elections "guides/" "locks-and-elections" "guarantees-and-their-limits"
        "keeping-a-role" "sessions" "takeover-after-a-crash";
    metrics "reference/" "metrics" "log-events";
    operations "guides/" "operations"
        "deleted-directory" "diverged-members" "full-disk" "lost-values" "two-histories";
    cli "reference/" "cli" "commands-for-a-cluster";
    running_a_cluster "guides/" "running-a-cluster" "building" "certificates" "credentials"
        "settings" "the-first-start";
    schedules "guides/" "schedules" "missed-and-overlapping-runs" "wrong-clocks";
    semantics "reference/" "semantics" "watch";
    tutorial "" "tutorial" "write-the-replica" "write-the-worker";
    upgrades "guides/" "upgrades" "roll-back";
    watch "guides/" "watch";
}
