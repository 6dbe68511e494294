//! Guides: how to run a cluster, what the calls guarantee, and how to use them correctly.
//!
//! These modules contain no code.
//!
#![cfg_attr(
    all(doc, not(doctest)),
    doc = concat!(
        crate::guides::link_targets!(),
        // Rustdoc does not have these pages. Their section of the index says where they are.
        "[etcd-clients]: #reports-and-internals\n",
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
    administration "guides/" "administration" "alarms" "find-a-fault" "slow-calls"
        "the-dashboard-and-the-probes" "the-right-to-administer" "check-the-cluster" "free-a-lock";
    alarms "reference/" "alarms" "slow-calls";
    alternatives "guides/" "alternatives";
    backup_files "reference/" "backup-files" "after-a-restore" "copies-of-directories"
        "restoring-twice" "salvage" "the-file";
    backups "guides/" "backups" "lost-quorum" "rescue-a-stopped-member" "restore" "copy-a-cluster";
    client_rules "reference/" "client-rules" "limits-of-an-access" "refusals" "repeated-writes";
    clients "guides/" "clients";
    coordination_rules "reference/" "coordination-rules" "barriers" "elections" "groups-and-shards"
        "locks-for-remote-clients" "names-and-keys" "read-write-locks-and-semaphores" "two-holders"
        "when-a-crash-ends-a-session";
    data_model "guides/" "data-model" "compaction" "typed-values";
    deployment "guides/" "deployment" ["deployment.svg"];
    differences_from_etcd "reference/" "differences-from-etcd";
    discovery "guides/" "discovery" "settings-that-reload";
    embedding "guides/" "embedding" "stop";
    errors "reference/" "errors";
    formats "reference/" "formats" "a-release-that-does-not-fit";
    groups_and_shards "guides/" "groups-and-shards";
    guarantees "reference/" "guarantees" "corrupt-values" "divergence" "bootstrap" "full-disks"
        "lost-disks-and-old-copies" "reads";
    http_service "guides/" "http-service" "fencing-a-database" "when-a-caller-hangs-up";
    job_rules "reference/" "job-rules" "access" "clock-jumps" "overlapping-runs"
        "runners-of-schedules" "time-zones";
    jobs "guides/" "jobs" "coalescing" "exactly-once" "order";
    kubernetes "guides/" "kubernetes" "roll-back" "update";
    leaders_and_roles "guides/" "leaders-and-roles" "campaign-and-observe" "keeping-a-role";
    life_of_a_member "reference/" "life-of-a-member" "healing" "priorities" "sick-members"
        "voters-and-standbys";
    limits "reference/" "limits" "administration" "clients" "sizing"
        "memory-for-other-members-and-clients";
    locks "guides/" "locks" "guarantees-and-their-limits" "sessions" "takeover-after-a-crash"
        "write-through-the-guard";
    metrics "reference/" "metrics" "log-events" "serving-the-metrics";
    moving_from_etcd "guides/" "moving-from-etcd";
    operations "guides/" "operations" "deleted-directory" "diverged-members" "full-disk"
        "lost-values" "two-histories" "unmerged-files" "grow" "restart-a-node"
        "rare-events";
    cli "reference/" "cli" "commands-for-a-cluster";
    questions "guides/" "questions";
    rollouts "guides/" "rollouts" "be-ready-only-when-you-serve" "migrate-records" "roll-back";
    records_and_controllers "guides/" "records-and-controllers";
    running_a_cluster "guides/" "running-a-cluster" "building" "certificates" "credentials"
        "the-first-start" "one-replica" "sharing-a-runtime" "stopping" "variables";
    schedules "guides/" "schedules" "change-or-delete-a-schedule" "missed-and-overlapping-runs"
        "when-a-schedule-makes-no-jobs" "wrong-clocks";
    semantics "reference/" "semantics" "barriers-and-shared-locks" "compaction" "configuration"
        "consistency-and-replication" "delete" "durability" "errors" "events-and-order"
        "groups-and-shards" "jobs" "keys-and-calls" "leases" "locks-and-elections" "members"
        "progress" "put" "range-and-get"
        "schedules" "sessions" "shared-sessions-timeouts-and-stops"
        "slow-consumers-raft-leader-loss-restarts" "start-end-and-compaction" "status-and-quota"
        "transactions" "typed-values" "watch";
    settings "reference/" "settings" "credential-files" "dev-mode" "memory"
        "other-certificates" "stopping" "values";
    store_rules "reference/" "store-rules" "history-for-slow-watchers" "limits-of-watchers"
        "why-a-watcher-ends";
    testing_your_service "guides/" "testing-your-service";
    tutorial "" "tutorial" "write-the-replica" "write-the-worker";
    upgrades "guides/" "upgrades" "roll-back";
    your_own_transport "guides/" "your-own-transport" "fail-over-faster";
    watch "guides/" "watch";
    zones_and_regions "guides/" "zones-and-regions" "what-a-call-costs";
}
