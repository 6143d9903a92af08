//! Renders a node's metrics in the Prometheus text format.
//!
//! No registry is kept. Each scrape takes a fresh [`NodeReport`], and translates its fields and its named counters into
//! metric families. In the report, the name of a gauge ends in `_now`. A metric for which the report has no value is
//! left out.
//!
//! Each metric's help text says what it means, and `examples/deploy/monitoring/README.md` lists them all.

use std::collections::BTreeMap;

use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

use crate::replica::effects::LatencyKind;
use crate::server::io::node_state::SharedNodeState;
use crate::server::io::timings;
use crate::wire::client::{Metrics, NodeStatus};
use crate::wire::footprint::{DISK_SHORT_GAUGE, TableStatus};
use crate::wire::members::Members;
use crate::wire::report::NodeReport;
use crate::wire::roster::ListMismatch;

/// Returns the text for one scrape. `shared` supplies the latencies if the node is in this process, and
/// `expects_peers` is whether the node's options name another node.
pub(super) fn encode_prometheus_text(
    report: &NodeReport,
    shared: Option<&SharedNodeState>,
    expects_peers: bool,
) -> prometheus::Result<String> {
    let status = &report.status;
    let metrics = report.metrics.clone().unwrap_or_default();
    let members = report.members.clone().unwrap_or_default();

    let mut all = MetricFamilies::default();
    add_identity_metrics(&mut all, report, &metrics, &members, expects_peers);
    add_raft_metrics(&mut all, status, &metrics, &members);
    add_peer_metrics(&mut all, &members, status.last.0, &report.roster.unreached);
    add_address_metrics(&mut all, report, &members);
    add_map_metrics(&mut all, status, &metrics);
    add_disk_metrics(&mut all, status, &metrics);
    add_traffic_metrics(&mut all, &metrics);
    if let Some(shared) = shared {
        add_latency_metrics(&mut all, shared);
    }

    TextEncoder::new().encode_to_string(&all.0)
}

/// Encodes all that is known of a node whose replica hangs in a write to the log, and so gives no report.
pub(super) fn encode_hanging_disk() -> prometheus::Result<String> {
    let mut all = MetricFamilies::default();
    add_stall_metric(&mut all, [("disk", 1)]);
    TextEncoder::new().encode_to_string(&all.0)
}

/// Adds what identifies the node's build, its cluster and its run.
fn add_identity_metrics(
    all: &mut MetricFamilies,
    report: &NodeReport,
    metrics: &Metrics,
    members: &Members,
    expects_peers: bool,
) {
    all.add_labelled(
        "build_info",
        "Always 1; the label has the version.",
        "version",
        [(env!("CARGO_PKG_VERSION"), 1)],
    );
    let cluster_id = report.cluster_info.as_ref().and_then(|info| info.cluster_id).map(|id| (id, 1));
    all.add_labelled("cluster_info", "Always 1; the label has the cluster id.", "cluster_id", cluster_id);
    all.add_unlabelled("restore_epoch", "Above 0 in a cluster that was restored.", u64::from(members.era));
    all.add_unlabelled(
        "expects_peers",
        "1 if this node was started with another node's address.",
        u64::from(expects_peers),
    );

    // The boot count starts over at `LOST` in a directory that has lost its counter, such as a restored one.
    let starts = counter(metrics, "node_boot").map(|boot| boot % raftmap_storage::boots::LOST);
    all.add_unlabelled("starts_total", "Starts from this data directory.", starts);
}

/// Adds the node's view of the leader, the voters and the log.
fn add_raft_metrics(all: &mut MetricFamilies, status: &NodeStatus, metrics: &Metrics, members: &Members) {
    all.add_unlabelled("has_leader", "1 if this node knows a leader.", u64::from(status.leader.is_some()));
    all.add_unlabelled(
        "is_leader",
        "1 if this node is the leader.",
        u64::from(status.leader == Some(status.id)),
    );
    all.add_unlabelled(
        "leader_changes_total",
        "Leaders that this node has learned of.",
        counter(metrics, "raft_leader_changes"),
    );
    all.add_unlabelled("term", "The current Raft term.", status.term.0);
    all.add_unlabelled("voters", "Voters in the newest configuration.", members.voters() as u64);
    all.add_unlabelled(
        "failures_tolerated",
        "Voters that may still fail; from the leader only.",
        members.tolerates.map(u64::from),
    );

    all.add_unlabelled("last_index", "The highest index in the log.", status.last.0);
    all.add_unlabelled("commit_index", "The highest log index known to be committed.", status.committed.0);
    all.add_unlabelled("applied_index", "The highest log index applied to the map.", status.applied.0);
    let causes = counters_with_prefix(metrics, "node_stalled_by_")
        .map(|(cause, holds)| (cause.trim_end_matches("_now"), holds));
    add_stall_metric(all, causes);
}

/// Adds, for each cause, whether it keeps the node from applying entries.
fn add_stall_metric<'a>(all: &mut MetricFamilies, causes: impl IntoIterator<Item = (&'a str, u64)>) {
    all.add_labelled(
        "apply_stalled",
        "1 while this node cannot apply entries for this cause.",
        "cause",
        causes,
    );
}

/// Adds, for each member, whether this node fails to find the member at its address, or in its list of members.
fn add_address_metrics(all: &mut MetricFamilies, report: &NodeReport, members: &Members) {
    let mut wrong = BTreeMap::from_iter(members.members.iter().map(|member| (member.id, 0)));
    wrong.extend(report.wrong_addresses.iter().map(|address| (address.node, 1)));
    all.add_labelled(
        "wrong_address",
        "1 if this node does not find the member at its address.",
        "member",
        wrong,
    );

    let mismatches = report.list_mismatches();
    let is_unlisted = |id| u64::from(mismatches.contains(&ListMismatch::UnlistedVoter(id)));
    let unlisted = members.members.iter().map(|member| (member.id, is_unlisted(member.id)));
    all.add_labelled(
        "unlisted_voter",
        "1 if the member votes, and this node's list lacks it.",
        "member",
        unlisted,
    );
}

/// Adds the size of the map, and the memory and the clients that go with it.
fn add_map_metrics(all: &mut MetricFamilies, status: &NodeStatus, metrics: &Metrics) {
    all.add_unlabelled("map_pairs", "Pairs in the map.", status.pairs);
    all.add_unlabelled(
        "map_bytes",
        "The map's size, as its quota counts it.",
        counter(metrics, "map_used_bytes_now"),
    );
    all.add_unlabelled(
        "map_quota_bytes",
        "The size at which writes that grow the map are refused.",
        counter(metrics, "map_quota_bytes_now"),
    );

    let memory = metrics.memory();
    all.add_unlabelled("memory_limit_bytes", "The memory that this node may use.", memory.limit_bytes);
    all.add_unlabelled(
        "memory_resident_bytes",
        "The resident memory of the whole process, without mapped files.",
        memory.resident_bytes,
    );

    if let Some(tables) = metrics.tables() {
        add_table_metrics(all, &tables);
    }

    all.add_unlabelled("sessions", "Client sessions.", status.sessions);
    all.add_unlabelled(
        "watches",
        "Watch requests that wait for a change.",
        counter(metrics, "map_followers_now"),
    );
}

/// Adds the disk space that is used, free and needed, and the progress of an incoming snapshot.
fn add_disk_metrics(all: &mut MetricFamilies, status: &NodeStatus, metrics: &Metrics) {
    all.add_unlabelled("log_bytes", "The log since the last snapshot.", status.raft_state_bytes);
    all.add_unlabelled("disk_bytes", "All log segments, snapshots and tables.", status.disk_bytes);
    all.add_unlabelled(
        "disk_free_bytes",
        "The space that the data directory can still take.",
        counter(metrics, "node_disk_free_bytes_now"),
    );
    all.add_unlabelled(
        "disk_spare_bytes",
        "That space, and what merges of tables give back by themselves.",
        metrics.disk_free_or_reclaimable_bytes(),
    );

    let needed = disk_needed_bytes(status, metrics);
    all.add_unlabelled(
        "disk_needed_bytes",
        "The space for the next snapshot or a merge of all tables, and for the log until then.",
        needed,
    );
    all.add_unlabelled("disk_full", "1 if the disk has no room for more log.", u64::from(status.no_space));
    all.add_unlabelled(
        "disk_short",
        "1 if the disk has no room for another copy of the map and its log.",
        counter(metrics, DISK_SHORT_GAUGE),
    );

    if let Some(received) = counter(metrics, "node_filled_bytes_now")
        && let Some(total) = counter(metrics, "node_fill_bytes_now")
        && total > 0
    {
        let fill = [(Vec::new(), received as f64 / total as f64)];
        all.add_samples("fill_ratio", "The received share of a snapshot, while one arrives.", fill);
    }
}

/// Returns the free disk space that the node needs to keep taking writes, or `None` if the map's size is unknown.
fn disk_needed_bytes(status: &NodeStatus, metrics: &Metrics) -> Option<u64> {
    // The node must be able to write a copy of its map, while the log grows to its bound.
    let copy_bytes = match metrics.tables() {
        // If the node has a budget for its disk, use that, so that `disk_spare_bytes` falls below this figure just when
        // writes are refused.
        Some(tables) if tables.room_bytes > 0 => {
            let budgeted = tables.room_needed_bytes.saturating_add(tables.superseded_file_bytes);
            return Some(budgeted.saturating_sub(tables.bytes));
        }
        Some(tables) => tables.full_merge_bytes,
        None => counter(metrics, "map_used_bytes_now")?,
    };

    let log_growth = status.max_raft_state.unwrap_or(0).saturating_sub(status.raft_state_bytes);
    Some(copy_bytes.saturating_add(log_growth))
}

/// Adds the counts of requests, snapshots and refused connections.
fn add_traffic_metrics(all: &mut MetricFamilies, metrics: &Metrics) {
    all.add_labelled(
        "requests_total",
        "Requests that reached the replica.",
        "op",
        counters_with_prefix(metrics, "node_asked_"),
    );
    all.add_labelled(
        "requests_refused_total",
        "Requests that were refused or redirected.",
        "reason",
        counters_with_prefix(metrics, "node_refused_"),
    );

    let snapshots = labelled_counters(
        metrics,
        &[
            ("written", "node_snapshots_written"),
            ("sent", "net_snapshots_sent"),
            ("received", "net_snapshots_received"),
        ],
    );
    all.add_labelled("snapshots_total", "Complete snapshots.", "direction", snapshots);
    let help =
        "Snapshots that a member has taken from this node: the whole map, or the changes that it lacked.";
    all.add_labelled(
        "transfers_sent_total",
        help,
        "content",
        counters_with_prefix(metrics, "node_snapshots_sent_"),
    );
    let received = labelled_counters(
        metrics,
        &[("whole", "node_snapshots_received_whole"), ("changes", "node_snapshots_received_changes")],
    );
    all.add_labelled("transfers_received_total", "The same, from a leader.", "content", received);
    all.add_unlabelled(
        "transfer_received_bytes_total",
        "The size of those.",
        counter(metrics, "node_snapshots_received_bytes"),
    );

    let refused = labelled_counters(
        metrics,
        &[
            ("handshake", "net_refused"),
            ("too_many_handshakes", "net_handshakes_turned_away"),
            ("too_many_clients", "net_clients_turned_away"),
        ],
    );
    all.add_labelled("connections_refused_total", "QUIC connections that were refused.", "reason", refused);
}

/// Adds the histograms of the latencies of requests and of syncs.
fn add_latency_metrics(all: &mut MetricFamilies, shared: &SharedNodeState) {
    let requests = vec![
        histogram_metric(prometheus_label("op", "write"), &shared.latencies(LatencyKind::Write)),
        histogram_metric(prometheus_label("op", "read"), &shared.latencies(LatencyKind::Read)),
    ];
    let help = "From a request's arrival at the replica to its result; without watches, refusals and readiness checks.";
    all.add_family("request_duration_seconds", help, MetricType::HISTOGRAM, requests);

    let syncs = vec![histogram_metric(Vec::new(), &shared.latencies(LatencyKind::Sync))];
    all.add_family("fsync_duration_seconds", "Syncs of the write-ahead log.", MetricType::HISTOGRAM, syncs);
}

/// Adds the metrics of a map that has [tables](crate::replica::tables).
fn add_table_metrics(all: &mut MetricFamilies, tables: &TableStatus) {
    all.add_unlabelled("tables", "Table files of a large map.", tables.count);
    all.add_unlabelled("table_bytes", "The size of those files.", tables.bytes);
    all.add_unlabelled(
        "table_superseded_bytes",
        "Their overwritten and deleted pairs.",
        tables.superseded_bytes,
    );

    let used = [("tree", tables.tree_bytes), ("cache", tables.cache_bytes), ("ttls", tables.ttl_bytes)];
    all.add_labelled("table_memory_bytes", "The memory of a map with tables.", "part", used);
    let limits = [("cache", tables.cache_limit_bytes)];
    let limits = limits.into_iter().filter(|(_, bytes)| *bytes > 0);
    all.add_labelled("table_memory_limit_bytes", "The most memory that the part may have.", "part", limits);

    let hits = [("data", tables.cache_hits), ("index", tables.index_hits)];
    all.add_labelled("cache_hits_total", "Blocks that were found in the block cache.", "block", hits);
    let misses = [("data", tables.cache_misses), ("index", tables.index_misses)];
    all.add_labelled("cache_misses_total", "Blocks that were read from their file instead.", "block", misses);
    all.add_unlabelled(
        "cold_reads_total",
        "Queries that a reader thread has read from tables.",
        tables.cold_reads,
    );

    all.add_unlabelled("table_flushes_total", "Tables that snapshots have written.", tables.flushes);
    all.add_unlabelled("table_merges_running", "Merges of tables that are running.", tables.merges_running);
    all.add_unlabelled("table_merges_total", "Complete merges of tables.", tables.merges);
    all.add_unlabelled("table_merged_bytes_total", "The bytes that those have written.", tables.merged_bytes);
    let waited = [(Vec::new(), tables.writes_waited_ms as f64 / 1e3)];
    all.add_samples("merge_wait_seconds_total", "The time for which writes have waited for merges.", waited);

    // The scrub reads all tables in the background, to find damage early.
    let scrubbed = [(Vec::new(), tables.scrub_done_bytes as f64 / tables.scrub_total_bytes.max(1) as f64)];
    all.add_samples(
        "scrub_ratio",
        "The share of the tables that the scrub's current pass has read.",
        scrubbed,
    );
    all.add_unlabelled("scrub_period_seconds", "The time that a pass is to take.", tables.scrub_period_s);
    all.add_unlabelled("scrub_age_seconds", "The running time since a pass has ended.", tables.scrub_age_s);
    all.add_unlabelled("scrub_passes_total", "Complete passes of the scrub.", tables.scrub_passes);
    all.add_unlabelled("scrub_bytes_total", "The bytes that the scrub has read.", tables.scrubbed_bytes);

    all.add_unlabelled("table_damaged", "1 while a table is known to be damaged.", tables.damaged);
    all.add_unlabelled(
        "table_awaits_repair",
        "1 while this node waits for another's copy.",
        tables.awaits_repair,
    );
    all.add_unlabelled("table_damage_total", "How often damage was found.", tables.damage_found);
    all.add_unlabelled("table_repairs_total", "How often damaged tables were replaced.", tables.repairs);
}

/// Adds whether each peer is connected and, on the leader, how far the peer lags behind `last`, the last index of the
/// log.
fn add_peer_metrics(all: &mut MetricFamilies, members: &Members, last: u64, unreached: &[u64]) {
    let peers = || members.members.iter().filter(|member| member.id != members.node);
    let is_connected = |id| u64::from(!unreached.contains(&id));
    let connected = peers().map(|peer| (peer.id, is_connected(peer.id)));
    all.add_labelled("peer_connected", "1 if this node has a connection to the member.", "peer", connected);

    let is_leader = members.leader == Some(members.node);
    let followers: Vec<_> = if is_leader { peers().collect() } else { Vec::new() };
    let lags = followers.into_iter().map(|peer| (peer.id, last.saturating_sub(peer.matched)));
    all.add_labelled(
        "peer_lag_entries",
        "Entries that are not on the member's disk; from the leader only.",
        "peer",
        lags,
    );
}

/// Returns the value of the report's counter `name`, if the report has it.
fn counter(metrics: &Metrics, name: &str) -> Option<u64> {
    metrics.counters.get(name).copied()
}

/// Returns each counter whose name begins with `prefix`. The rest of its name serves as its label.
fn counters_with_prefix<'a>(
    metrics: &'a Metrics,
    prefix: &'static str,
) -> impl Iterator<Item = (&'a str, u64)> {
    metrics.counters.iter().filter_map(move |(name, count)| Some((name.strip_prefix(prefix)?, *count)))
}

/// Takes pairs of a label and a counter's name, and returns each label with its counter's value, if there is one.
fn labelled_counters(metrics: &Metrics, names: &[(&'static str, &str)]) -> Vec<(&'static str, u64)> {
    names.iter().filter_map(|(label, name)| Some((*label, counter(metrics, name)?))).collect()
}

/// The metric families of one scrape. A family whose name ends in `_total` is a counter, and any other is a gauge or a
/// histogram. A family without a value is left out.
#[derive(Default)]
struct MetricFamilies(Vec<MetricFamily>);

impl MetricFamilies {
    /// Adds a family with a single value, unless that value is `None`.
    fn add_unlabelled(&mut self, name: &str, help: &str, value: impl Into<Option<u64>>) {
        self.add_samples(name, help, value.into().map(|value| (Vec::new(), value as f64)));
    }

    /// Adds a family with one label, named `by`. Each of `values` is a text for that label, and its sample.
    fn add_labelled(
        &mut self,
        name: &str,
        help: &str,
        by: &str,
        values: impl IntoIterator<Item = (impl ToString, u64)>,
    ) {
        self.add_samples(
            name,
            help,
            values.into_iter().map(|(text, value)| (prometheus_label(by, text), value as f64)),
        );
    }

    /// Adds a counter or a gauge. Each of `values` is a set of labels, and its sample.
    fn add_samples(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (Vec<LabelPair>, f64)>,
    ) {
        let kind = if name.ends_with("_total") { MetricType::COUNTER } else { MetricType::GAUGE };
        // Set the value both as a counter and as a gauge. The encoder reads the one that matches the family's type.
        let metric = |(labels, value)| {
            let mut metric = Metric::from_label(labels);
            let mut counter = Counter::default();
            let mut gauge = Gauge::default();
            counter.set_value(value);
            gauge.set_value(value);
            metric.set_counter(counter);
            metric.set_gauge(gauge);
            metric
        };
        self.add_family(name, help, kind, values.into_iter().map(metric).collect());
    }

    /// Adds a family under the prefix `raftmap_`, unless it has no metrics.
    fn add_family(&mut self, name: &str, help: &str, kind: MetricType, metrics: Vec<Metric>) {
        if !metrics.is_empty() {
            let mut family = MetricFamily::default();
            family.set_name(format!("raftmap_{name}"));
            family.set_help(help.into());
            family.set_field_type(kind);
            family.set_metric(metrics);
            self.0.push(family);
        }
    }
}

/// Returns a set of labels that has just this label.
fn prometheus_label(name: &str, value: impl ToString) -> Vec<LabelPair> {
    let mut pair = LabelPair::default();
    pair.set_name(name.into());
    pair.set_value(value.to_string());
    vec![pair]
}

/// Converts a histogram of latencies to its Prometheus form.
fn histogram_metric(labels: Vec<LabelPair>, latencies: &timings::Histogram) -> Metric {
    let mut histogram = Histogram::default();
    let mut buckets = Vec::new();
    for (bound, count) in latencies.cumulative_buckets() {
        let mut bucket = Bucket::default();
        bucket.set_upper_bound(bound);
        bucket.set_cumulative_count(count);

        // The encoder writes the bucket for infinity itself, from the sample count. That count is the last bucket's.
        if bound.is_finite() {
            buckets.push(bucket);
        }
        histogram.set_sample_count(count);
    }

    histogram.set_sample_sum(latencies.sum_seconds());
    histogram.set_bucket(buckets);

    let mut metric = Metric::from_label(labels);
    metric.set_histogram(histogram);
    metric
}
