//! Guides: how to run a cluster, what the calls guarantee, and how to use them correctly.
//!
//! These modules contain no code.
//!
#![cfg_attr(
    all(doc, not(doctest)),
    doc = concat!(
        crate::guides::link_targets!(),
        // Rustdoc does not have these pages. Their section of the index says where they are.
        "[internals]: #reports-and-internals\n",
        "[performance]: #reports-and-internals\n",
        "[quorate-etcd]: #reports-and-internals\n\n",
        include_str!("../docs/README.md")
    )
)]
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
///
/// Rustdoc copies no images. So the macro appends the SVG of a picture to its page, and replaces
/// the page's own image by an empty one.
macro_rules! guides {
    ($(
        $module:ident $folder:literal $page:literal $($anchor:literal)* $([$picture:literal])?;
    )*) => {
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
        #[cfg(all(doc, not(doctest)))]
        use link_targets;
        $(
            #[cfg_attr(
                all(doc, not(doctest)),
                doc = concat!(
                    link_targets!(),
                    $(
                        "[", $picture, "]: <data:image/svg+xml,%3Csvg ",
                        "xmlns='http://www.w3.org/2000/svg' width='1' height='1'/%3E>\n\n",
                    )?
                    include_str!(concat!("../docs/", $folder, $page, ".md")),
                    $("\n", include_str!(concat!("../docs/images/", $picture)),)?
                )
            )]
            pub mod $module {}
        )*
    };
}

// Each entry lists the module, the folder in `docs/` and the name of the page. It ends with the
// page's anchors that other guides link to, and with its picture in brackets.
guides! {
    administration "guides/" "administration" "alarms" "check-the-cluster" "find-a-fault"
        "free-a-lock" "slow-calls" "the-right-to-administer";
    alarms "reference/" "alarms";
    alternatives "guides/" "alternatives";
    backups "guides/" "backups" "restore";
    cli "reference/" "cli";
    clients "guides/" "clients" "access";
    credentials "guides/" "credentials";
    data_model "guides/" "data-model" "compaction" "transactions" "typed-values";
    differences_from_etcd "reference/" "differences-from-etcd";
    discovery "guides/" "discovery" "settings-that-reload";
    embedding "guides/" "embedding" "stop";
    errors "reference/" "errors";
    groups_and_shards "guides/" "groups-and-shards";
    guarantees "reference/" "guarantees";
    http_service "guides/" "http-service" "fencing-a-database";
    jobs "guides/" "jobs";
    kubernetes "guides/" "kubernetes" "update";
    leaders_and_roles "guides/" "leaders-and-roles" "keeping-a-role";
    life_of_a_member "reference/" "life-of-a-member" "healing" "sick-members" "voters-and-standbys";
    limits "reference/" "limits" "clients" "sizing";
    locks "guides/" "locks" "guarantees-and-their-limits" "sessions" "takeover-after-a-crash"
        "write-through-the-guard";
    metrics "reference/" "metrics" "log-events" "serving-the-metrics";
    moving_from_etcd "guides/" "moving-from-etcd";
    operations "guides/" "operations" "change-the-timeouts";
    records_and_controllers "guides/" "records-and-controllers" "change-a-record";
    recovery "guides/" "recovery" "corrupt-values" "full-disk" "lost-quorum" "two-histories";
    rollouts "guides/" "rollouts" "be-ready-only-when-you-serve" "roll-back";
    running_a_cluster "guides/" "running-a-cluster" "building" "one-replica" "sharing-a-runtime"
        "stopping" "the-first-start" ["deployment.svg"];
    schedules "guides/" "schedules";
    settings "reference/" "settings" "memory" "variables";
    testing_your_service "guides/" "testing-your-service";
    tutorial "" "tutorial";
    upgrades "guides/" "upgrades" "roll-back";
    watch "guides/" "watch";
    your_own_transport "guides/" "your-own-transport";
    zones_and_regions "guides/" "zones-and-regions";
}
