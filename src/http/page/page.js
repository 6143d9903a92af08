// The status page: polls `status/cluster`, and shows a verdict, the members and the recent activity of the *serving
// node*, the node that the page was loaded from. Start reading at `poll`, at the end of the file.
//
// - The *report* is the answer to one poll: the object of `raftmap status --json`, plus `node`, the serving node's id,
//   and `history`.
// - A *node* is an entry of `report.nodes`. Its `role` is its role in Raft, and its `seat` is its place in the
//   membership, such as "voter", or "waiting" for a node that has no data yet.
// - A *sample* is an entry of `report.history`, oldest first. It has the rates and latencies of about two seconds,
//   which ended `age_s` seconds before the report.
// - A *tone* is "good", "warn", "bad" or "idle". It is stored in an element's `data-tone`, and page.css gives it a
//   colour.
// - The *verdict* is the box at the top, given as `[tone, headline, detail]`. The *findings* are listed within it.
// - A *share* is a fraction from 0 to 1.
//
// Text from the server reaches the document only through `setText`, so it is never parsed as HTML.
"use strict";

// The pause between an answer and the next request.
const POLL_MS = 2000;
// How long a request may take. An answer takes up to 3 s while members are down.
const TIMEOUT_MS = 6000;
// The age beyond which a report is shown as out of date. A report can age without a failed request, because browsers
// suspend hidden tabs, and laptops sleep.
const FRESH_MS = POLL_MS + TIMEOUT_MS + 1000;
// The share of the quota above which the page warns. Members log a warning at the same share.
const QUOTA_WARN = 0.8;
// The share at which the map counts as full. A write is refused if it would cross the quota, so a full map stays just
// below it.
const QUOTA_FULL = 0.99;
// The share of a member's memory limit above which the page warns. The alerting rules use the same share.
const MEMORY_WARN = 0.95;
// The `viewBox` of a plot.
const WIDTH = 600;
const HEIGHT = 100;
// The seconds between two samples.
const SAMPLE_S = 2;
// A line is not drawn across a longer pause between two samples.
const GAP_S = 7;
// The text for a value that is unknown.
const NONE = "–";
// Characters that reorder a line or hide in it, as in src/admin/printable.rs.
const UNPRINTABLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u2064\u2066-\u206f\ufeff\ufff9-\ufffb]/g;
// Raft's roles during an election, for a reader who does not know them.
const ROLES = { "pre-candidate": "seeks a leader", candidate: "asks for votes" };

// Formatting

const isNumber = Number.isFinite;
const whole = (value) => Math.round(value).toLocaleString("en-US");
/** Formats a number with three significant digits, or two below 1. From 100 on, it is rounded to an integer. */
const rounded = (value) => (value >= 100 ? whole(value) : String(Number(value.toPrecision(value >= 1 ? 3 : 2))));
/** Formats a count with its noun, such as "1 key" or "2 keys". */
const counted = (count, noun) => `${whole(count)} ${noun}${count === 1 ? "" : "s"}`;
const percent = (share) => (share > 0 && share < 0.01 ? "<1%" : `${Math.floor(share * 100)}%`);
const perSecond = (value) => `${rounded(value)}/s`;
const millis = (value) => `${rounded(value)} ms`;
const nameOf = (id) => (isNumber(id) ? `Node ${id}` : "Unknown node");
/** Replaces each unprintable character by its escape. */
const printable = (text) => text.replace(UNPRINTABLE, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Formats a size with a binary unit, such as "1.5 MiB". */
function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${rounded(value / 1024 ** power)} ${units[power]}`;
}

/** Formats a time in seconds, in minutes, or from two hours on in hours. */
function duration(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/** Says since when a member has been silent, to the minute. `silent_longer` marks `silent_s` as a lower bound. */
function silentSince(node) {
  const day = node.silent_s > 12 * 3600 ? { month: "short", day: "numeric" } : {};
  const time = new Date(latest.at - node.silent_s * 1000).toLocaleString([], { ...day, hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
  return `since ${time}${node.silent_longer ? " or earlier" : ""}`;
}

// The verdict

const isVoter = (node) => node.seat === "voter" || node.seat === "leaving";
/** Returns whether a node is being rebuilt from a snapshot, of whose `fill_bytes` it has received `filled_bytes`. */
const isFilling = (node) => node.fill_bytes > 0;
const isDown = (node) => !node.reachable;
/** Returns the leader's node, or undefined if there is no leader or its entry has an error. */
const leaderOf = (report) => report.nodes.find((node) => isNumber(node.id) && node.id === report.leader && !node.error);
const votersUp = (report) => report.nodes.filter((node) => !isDown(node) && isVoter(node)).length;
const servingNode = (report) => report.nodes.find((node) => node.id === report.node);
/** Returns the share of the quota that is in use, or null if there is no quota or the usage is unknown. */
const quotaShare = (report) => (isNumber(report.used_bytes) && report.quota_bytes > 0 ? report.used_bytes / report.quota_bytes : null);

/** Returns what is wrong with a member, as the rest of a sentence that begins with its name, or null if nothing is. */
function problemOf(node) {
  if (isDown(node)) return isNumber(node.silent_s) ? `has been unreachable ${silentSince(node)}` : "is unreachable";
  if (node.error) return "belongs to another cluster";
  if (node.no_space) return "has a full disk";
  if (node.disk_short) return "is short of disk space";
  if (isFilling(node)) return `is being rebuilt from a snapshot: ${percent(node.filled_bytes / node.fill_bytes)}`;
  if (node.tables?.damaged > 0) return `has a damaged table${node.tables.awaits_repair > 0 ? ", and awaits its repair" : ""}`;
  if (node.seat === "waiting") return "has no data yet";
  if (node.seat === "retired") return "was replaced, and will stop";
  if (node.seat === "out") return "is not a member";
  return null;
}

/**
 * Returns what needs attention at a member that works, each as the rest of a sentence that begins with its name.
 * `tables` is present only if the member keeps its map in sorted files on disk.
 */
function warnings({ tables, memory, no_space: isFull, disk_spare_bytes: spare }, report) {
  const lacksRoom = !isFull && isNumber(spare) && spare < (tables?.full_merge_bytes ?? report.used_bytes);
  const memoryShare = memory?.limit_bytes > 0 ? memory.resident_bytes / memory.limit_bytes : 0;
  return [
    lacksRoom && `may lack disk space for ${tables ? "a merge of its tables" : "its next snapshot"}`,
    tables?.repairs > 0 && `has had ${counted(tables.repairs, "repair")} of damaged tables since its start: check its disk`,
    tables?.writes_wait > 0 && "holds writes back until its merges have caught up",
    // In a program that embeds a member, the process has more than the member's share.
    memoryShare > MEMORY_WARN && memoryShare <= 1 && `uses ${percent(memoryShare)} of its memory`,
  ].filter(Boolean);
}

/** Returns everything that needs attention, one sentence each. */
function findings(report) {
  const found = report.nodes.filter(problemOf).map((node) => `${isNumber(node.id) ? nameOf(node.id) : node.address} ${problemOf(node)}.`);
  for (const node of report.nodes) found.push(...warnings(node, report).map((what) => `${nameOf(node.id)} ${what}.`));
  if (quotaShare(report) > QUOTA_WARN) found.push(`The map uses ${percent(quotaShare(report))} of its quota.`);
  for (const { why } of report.wrong_addresses ?? []) found.push(`Wrong address: ${why}.`);
  for (const { why } of report.list_mismatches ?? []) found.push(`Edited list: ${why}.`);
  if (report.waits_for) found.push(`A membership change is waiting for ${report.waits_for}.`);
  if (!report.ready) found.push(`Not ready: ${report.not_ready ?? "no reason given"}.`);
  return found;
}

/**
 * Returns the verdict for the worst thing that is true of the cluster. `needsAttention` says whether there are
 * findings. `report.tolerates` is the number of voters that may still fail without stopping the cluster.
 */
function verdictOf(report, needsAttention) {
  const { tolerates, voters } = report;
  if (report.cluster_ids?.length > 1) {
    return ["bad", "The members belong to different clusters", "They share no writes. Compare their cluster ids below."];
  }
  if (!isNumber(report.leader)) return withoutLeader(report);
  if (leaderOf(report)?.no_space) {
    return ["bad", "Writes fail: the leader's disk is full", "Reads continue. Free some space, and writes resume."];
  }
  if (quotaShare(report) >= QUOTA_FULL) {
    const source = report.quota_set_by ? ` It is set by ${report.quota_set_by}.` : "";
    return ["bad", "The map is at its quota", `Writes that would exceed it are refused. Delete keys, or raise the quota.${source}`];
  }
  if (voters === 1 && leaderOf(report)?.tables?.damaged > 0) {
    return ["bad", "A table of the only voter is damaged", "The node stops when it needs those bytes. Restore the map from a backup."];
  }
  if (!isNumber(tolerates)) {
    return ["warn", "Fault tolerance is unknown", "There is a leader, but it did not report how many voters may fail."];
  }
  if (voters === 1) {
    return ["warn", "Serving with a single voter", "Writes are acknowledged once they are on one disk. Three voters survive the loss of one."];
  }
  if (tolerates === 0) {
    return ["warn", "One more failure stops the cluster", "Reads and writes are served, but every working voter is needed for the quorum."];
  }
  const detail = `Every acknowledged write is on a quorum of disks. ${whole(tolerates)} ${needsAttention ? "more " : ""}of the ${whole(voters)} voters can fail without stopping the cluster.`;
  return needsAttention ? ["warn", "The data is safe, but the cluster needs attention", detail] : ["good", "The data is safe", detail];
}

/** Returns the verdict for a report without a leader, with the likeliest cause. */
function withoutLeader(report) {
  const { bootstrap_state: state, seat } = servingNode(report) ?? {};
  if (state === "awaits_init") return ["warn", "No cluster yet", "This node has no data, and waits for raftmap init, or for a program's call of init."];
  if (seat === "waiting" || seat === "filling") {
    const headline = seat === "filling" ? "This node is being rebuilt" : "This node is waiting for its data";
    return ["warn", headline, "It does not know the members yet. For the state of the cluster, open another member's page."];
  }
  const reached = votersUp(report);
  if (report.voters > 0 && reached * 2 <= report.voters) {
    const needed = Math.floor(report.voters / 2) + 1;
    const detail = `This node reaches ${reached} of ${counted(report.voters, "voter")}, and a quorum is ${needed}.`;
    return ["bad", "No leader, and no quorum in reach", `${detail} Unless the others are only cut off from this node, writes and linearizable reads fail.`];
  }
  return ["bad", "No leader", "Writes and linearizable reads wait or fail until a leader is elected."];
}

// The document

const byId = (id) => document.getElementById(id);
const fromTemplate = (id) => byId(id).content.firstElementChild.cloneNode(true);

/**
 * Sets an element's text. Equal text is left alone, so that a selection survives an update and a screen reader does not
 * repeat it.
 */
function setText(element, text) {
  const wanted = printable(String(text ?? ""));
  if (element.textContent !== wanted) element.textContent = wanted;
}

/**
 * Gives `parent` one child that matches `selector` for each of `items`. Existing children are reused, `create()` makes
 * a missing child, and `show(child, item)` fills each child in.
 */
function showEach(parent, selector, items, create, show) {
  const children = [...parent.querySelectorAll(selector)];
  items.forEach((item, at) => show(children[at] ?? parent.appendChild(create()), item));
  children.slice(items.length).forEach((child) => child.remove());
}

/**
 * Shows a verdict and its findings, also in the tab's title and icon. `state` is "live" if the verdict comes from a
 * current report. Otherwise it says why there is none, and page.css greys the old report out.
 */
function showVerdict(state, [tone, headline, detail], found = []) {
  Object.assign(document.body.dataset, { state, tone });
  setText(byId("headline"), headline);
  setText(byId("detail"), detail);
  showEach(byId("findings"), "li", found, () => document.createElement("li"), setText);
  document.title = `${headline} · raftmap`;

  // The tab's icon is a dot in the verdict's colour.
  const colour = getComputedStyle(document.body).getPropertyValue("--tone");
  const svg = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><circle cx="8" cy="8" r="7" fill="${colour}"/></svg>`;
  const icon = `data:image/svg+xml,${encodeURIComponent(svg)}`;
  if (byId("icon").href !== icon) byId("icon").href = icon;
}

/** Fills in the three tiles below the verdict: the tolerated failures, the leader, and the size of the map. */
function showSummary(report) {
  const leader = leaderOf(report);
  const share = quotaShare(report);
  setText(byId("node"), `node ${report.node}`);
  setText(byId("cluster"), report.cluster_id ? `cluster ${report.cluster_id}` : "");

  setText(byId("tolerates"), report.tolerates ?? NONE);
  byId("tolerates").dataset.tone = report.tolerates === 0 ? "warn" : "idle";
  setText(byId("voters"), report.voters > 0 ? `${votersUp(report)} of ${counted(report.voters, "voter")} up` : "no voters known");

  setText(byId("leader"), leader ? nameOf(leader.id) : report.voters > 0 ? "None" : NONE);
  byId("leader").dataset.tone = !leader && report.voters > 0 ? "bad" : "idle";
  const term = (leader ?? servingNode(report))?.term;
  setText(byId("term"), isNumber(term) ? `term ${whole(term)}` : "");

  const isKnown = isNumber(report.used_bytes);
  setText(byId("used"), isKnown ? bytes(report.used_bytes) : NONE);
  const withoutQuota = isKnown ? "no quota" : leader ? "" : "unknown until a leader is elected";
  setText(byId("quota"), share === null ? withoutQuota : `of ${bytes(report.quota_bytes)} (${percent(share)})`);
  const source = report.nodes.find((node) => node.id === report.usage_from && !node.error);
  const lastKnown = leader ? "" : `, as node ${source?.id} last knew it`;
  setText(byId("pairs"), isNumber(source?.pairs) ? counted(source.pairs, "key") + lastKnown : "");
  byId("usage").hidden = share === null;
  byId("usage").value = share ?? 0;
  byId("usage").dataset.tone = share >= QUOTA_FULL ? "bad" : share > QUOTA_WARN ? "warn" : "good";
}

/** Returns the text of a member's column "Role", which includes its seat unless it is an ordinary voter. */
function roleOf(node, report) {
  if (isDown(node)) return "unreachable";
  if (node.error) return "other cluster";
  if (isFilling(node)) return "rebuilding";
  // A deposed leader may not know yet that its term is over.
  const role = node.role === "leader" && node.id !== report.leader ? "former leader" : (ROLES[node.role] ?? node.role);
  if (!node.seat || node.seat === "voter") return role;
  return role === "follower" ? node.seat : `${role}, ${node.seat}`;
}

/** Returns the small text after the role: how long a member has been down, or that it is set not to lead. */
function qualifierOf(node) {
  if (isDown(node) && isNumber(node.silent_s)) return `for ${node.silent_longer ? "at least " : ""}${duration(node.silent_s)}`;
  return node.no_lead ? "--no-lead" : "";
}

/** Fills in a member's `row` of the table: its cells, and below them the progress of a rebuild and any notes. */
function showMember(row, node, report) {
  const part = (selector) => row.querySelector(selector);
  const known = (value, format) => (node.error ? "" : value == null ? NONE : format(value));
  const isUnsettled = problemOf(node) || !isNumber(report.leader);
  row.dataset.tone = isDown(node) || node.error || node.no_space || node.disk_short ? "bad" : isUnsettled ? "warn" : "good";
  row.dataset.leads = node === leaderOf(report);
  setText(part(".name"), nameOf(node.id));
  setText(part(".here"), node.id === report.node ? "this node" : "");
  setText(part(".role"), roleOf(node, report));
  setText(part(".qualifier"), qualifierOf(node));
  setText(part(".address"), node.address);
  setText(part(".lag"), node === leaderOf(report) ? "" : known(node.lag, whole));
  setText(part(".disk"), known(node.disk_bytes, bytes));
  setText(part(".free"), known(node.disk_free_bytes, bytes));
  setText(part(".version"), known(node.version, String));

  part(".rebuild").hidden = !isFilling(node);
  if (isFilling(node)) {
    const share = node.filled_bytes / node.fill_bytes;
    part(".rebuild progress").value = share;
    setText(part(".rebuild span"), `${bytes(node.filled_bytes)} of ${bytes(node.fill_bytes)} (${percent(share)})`);
  }
  const notes = [
    // This one error is left out, because the row already says "unreachable".
    node.error !== `${node.address} does not respond` && node.error,
    node.no_space ? "its disk is full" : node.disk_short && "it is short of disk space",
    node.counters?.node_disk_lacks_inodes_now && "its disk has no free inodes",
    node.waits_for,
    node.forgot && `its data directory was quarantined at its last start: ${node.forgot}`,
    report.cluster_ids?.length > 1 && node.cluster_id && `cluster ${node.cluster_id}`,
  ].filter(Boolean);
  setText(part(".notes"), notes.join("\n"));
  part(".more").hidden = notes.length === 0 && !isFilling(node);
}

/** Fills in a member's `row` of the second table, which lists the members that keep their map in sorted files. */
function showTables(row, { id, memory, tables }) {
  const show = (selector, text) => setText(row.querySelector(selector), text);
  const known = (value) => (isNumber(value) ? bytes(value) : NONE);
  const lookups = tables.cache_hits + tables.cache_misses;
  show(".of", nameOf(id));
  show(".memory", `${known(memory.resident_bytes)} of ${known(memory.limit_bytes)}`);
  row.querySelector(".memory").title = `changes ${bytes(tables.tree_bytes)}, cache ${bytes(tables.cache_bytes)}, TTLs ${bytes(tables.ttl_bytes)}`;
  show(".files", `${whole(tables.count)} (${bytes(tables.bytes)})`);
  show(".superseded", bytes(tables.superseded_bytes));
  show(".hits", lookups > 0 ? percent(tables.cache_hits / lookups) : NONE);
  show(".cold", whole(tables.cold_reads));
  show(".merges", `${whole(tables.merges)} (${bytes(tables.merged_bytes)})${tables.merges_running > 0 ? `, ${tables.merges_running} running` : ""}`);
  show(".scrub", tables.damaged > 0 ? "damaged" : percent(tables.scrub_done_bytes / Math.max(tables.scrub_total_bytes, 1)));
}

// The plots

/**
 * The plots. Each of a plot's `series` is `[field, label]`: the field of a sample that is drawn, and the text before
 * its value. `empty` is shown if no sample has a value. `addPlot` adds the properties `figure` and `pointer`.
 */
const PLOTS = [
  { id: "writes", title: "Writes (log entries applied)", format: perSecond, series: [["writes_per_s", ""]] },
  { id: "reads", title: "Reads of keys answered here", format: perSecond, series: [["reads_per_s", ""]] },
  {
    id: "latency",
    title: "Mean latency",
    format: millis,
    series: [["write_ms", "write "], ["read_ms", "read "]],
    empty: "No requests here. Writes are timed on the leader.",
  },
  { id: "sync", title: "Mean sync time", format: millis, series: [["sync_ms", ""]], empty: "No syncs in this period." },
];

/** Returns the smallest round number that is not below `value`, for the top of an axis: 130 gives 150. */
function ceiling(value) {
  if (value <= 0) return 1;
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 1.5, 2, 3, 4, 6, 8].find((step) => step * power >= value) ?? 10);
}

/** Returns the seconds that the plots cover, which is less than five minutes on a node that has just started. */
const spanOf = (history) => [60, 120].find((span) => history.every((sample) => sample.age_s <= span)) ?? 300;

/** Splits the samples into *runs*, each of which is drawn as one line. A missing value or a pause ends a run. */
function runsOf(history, field) {
  const runs = [];
  history.forEach((sample, at) => {
    if (!isNumber(sample[field])) return;
    const before = history[at - 1];
    if (!isNumber(before?.[field]) || before.age_s - sample.age_s > GAP_S) runs.push([]);
    runs.at(-1).push(sample);
  });
  return runs;
}

const elections = (history) => history.filter((sample) => sample.is_new_leader);
const leaderless = (history) => history.filter((sample) => sample.leader === null);

/** Explains the marks in the plots. */
function showLegend({ history }) {
  const shown = history.filter((sample) => sample.age_s <= spanOf(history));
  const last = elections(shown).at(-1);
  const count = elections(shown).length > 1 ? `${elections(shown).length} new leaders, the last` : "new leader";
  setText(byId("elections"), last && `${count}: node ${last.leader}, ${duration(last.age_s)} ago`);
  setText(byId("leaderless"), leaderless(shown).length > 0 ? "no leader" : "");
}

/**
 * Draws one plot from the latest report. The lines are SVG paths: `M` moves, `L` draws a line, `V` and `H` draw
 * vertically and horizontally, and `Z` closes a shape.
 */
function showPlot(plot) {
  const part = (selector) => plot.figure.querySelector(selector);
  const span = spanOf(latest.report.history);
  const history = latest.report.history.filter((sample) => sample.age_s <= span);
  const values = plot.series.flatMap(([field]) => history.map((sample) => sample[field])).filter(isNumber);

  // The newest sample is at the right edge, and the value `top` is at the upper edge.
  const top = ceiling(Math.max(0, ...values));
  const x = (sample) => (WIDTH * (1 - sample.age_s / span)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - value / top)).toFixed(1);

  // The readout shows the sample that is nearest to the pointer, or else the newest sample.
  const distance = (sample) => Math.abs(sample.age_s - span * (1 - plot.pointer));
  const isPointing = plot.pointer !== null && history.length > 0;
  const chosen = isPointing ? history.reduce((a, b) => (distance(b) < distance(a) ? b : a)) : history.at(-1);

  plot.series.forEach(([field, label], at) => {
    const series = at === 0 ? ".first" : ".second";
    const runs = runsOf(history, field);
    const points = (run) => run.map((sample) => `${x(sample)} ${y(sample[field])}`).join("L");
    part(`.line${series}`).setAttribute("d", runs.map((run) => `M${points(run)}`).join(""));
    // A run of one sample has no line. With round caps, `h0` draws a dot.
    const dots = runs.filter((run) => run.length === 1);
    part(`.dots${series}`).setAttribute("d", dots.map((run) => `M${points(run)}h0`).join(""));
    if (plot.series.length === 1) {
      part(".area").setAttribute("d", runs.map((run) => `M${x(run[0])} ${HEIGHT}L${points(run)}V${HEIGHT}Z`).join(""));
    }
    setText(part(`.readout ${series}`), label + (isNumber(chosen?.[field]) ? plot.format(chosen[field]) : NONE));
  });

  // Mark each new leader with a line, each time without a leader with a band, and the chosen sample with a cursor.
  part(".elections").setAttribute("d", elections(history).map((sample) => `M${x(sample)} 0V${HEIGHT}`).join(""));
  const band = (sample) => `M${x(sample)} 0V${HEIGHT}H${x({ age_s: Math.min(span, sample.age_s + SAMPLE_S) })}V0Z`;
  part(".leaderless").setAttribute("d", leaderless(history).map(band).join(""));
  part(".cursor").setAttribute("d", isPointing ? `M${x(chosen)} 0V${HEIGHT}` : "");

  // Label the axes.
  setText(part(".top"), values.length > 0 ? plot.format(top) : "");
  setText(part(".empty"), values.length > 0 ? "" : history.length > 0 ? plot.empty : "No samples yet.");
  setText(part(".from"), isPointing ? "" : `${duration(span)} earlier`);
  setText(part(".to"), isPointing ? `at ${clock(latest.at - chosen.age_s * 1000)}` : clock(latest.at));
}

/** Adds a plot's figure to the page, and makes its readout follow the pointer. */
function addPlot(plot) {
  plot.figure = byId("plots").appendChild(fromTemplate("plot"));
  plot.figure.id = plot.id;
  // The pointer's position as a share of the width, while it is over the plot.
  plot.pointer = null;
  setText(plot.figure.querySelector("h3"), plot.title);
  const canvas = plot.figure.querySelector(".canvas");
  const point = (pointer) => {
    plot.pointer = pointer;
    showPlot(plot);
  };
  canvas.addEventListener("pointermove", (event) => point((event.clientX - canvas.getBoundingClientRect().left) / canvas.clientWidth));
  canvas.addEventListener("pointerleave", () => point(null));
}

// Polling

/** The last report, and when it arrived. */
let latest = null;

const clock = (time) => new Date(time).toLocaleTimeString([], { hourCycle: "h23" });
const thisNode = () => (latest ? nameOf(latest.report.node) : "This node");

/** Stores a new report as the latest, and updates the whole page from it. */
function showReport(report) {
  const nodes = [...report.nodes].sort((a, b) => (a.id ?? Number.MAX_VALUE) - (b.id ?? Number.MAX_VALUE));
  latest = { report, at: Date.now() };
  const found = findings(report);
  showSummary(report);
  showEach(document.querySelector("table"), ".member", nodes, () => fromTemplate("member"), (row, node) => showMember(row, node, report));
  const onTables = nodes.filter((node) => node.tables);
  showEach(document.querySelector("#tables table"), ".member", onTables, () => fromTemplate("on-tables"), showTables);
  byId("tables").hidden = onTables.length === 0;
  setText(byId("activity"), `Activity on node ${report.node}`);
  PLOTS.forEach(showPlot);
  showLegend(report);
  byId("report").hidden = false;
  showVerdict("live", verdictOf(report, found.length > 0), found);
}

/** Shows that the serving node gives no report. `why` is a whole sentence. */
function showGone(why) {
  const advice = "The rest of the cluster may be fine: open another member's page.";
  showVerdict("gone", ["bad", `${thisNode()} is gone`, `${why} ${advice}`]);
}

/** Shows how old the latest report is, and withdraws its verdict if it is too old. */
function showFreshness() {
  const age = latest ? Date.now() - latest.at : 0;
  if (document.body.dataset.state === "live" && age > FRESH_MS) {
    showVerdict("stale", ["idle", "Waiting for a new report", "This page was paused."]);
  }
  const isLive = document.body.dataset.state === "live";
  byId("freshness").dataset.tone = isLive ? "good" : "idle";
  setText(byId("freshness"), isLive ? `live, updated ${clock(latest.at)}` : "not live, retrying");
  byId("outdated").hidden = isLive || !latest;
  if (latest) setText(byId("outdated"), `Out of date: the report below is from ${clock(latest.at)}, ${duration(Math.max(age, 0) / 1000)} ago.`);
}

/** Requests one report, and shows it or the reason why there is none. */
async function refresh() {
  let response, body;
  try {
    // Unlike a relative URL, `origin` has no user name and password, which `fetch` refuses.
    const url = new URL("status/cluster", location.origin + location.pathname);
    response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    body = await response.text();
  } catch {
    return showGone("It does not answer: it has stopped, or this browser cannot reach it.");
  }

  // A loading node answers 503 and says so in plain text. A proxy also answers 503, for a node that is down.
  if (response.status === 503 && /^[^<]*\bloading\b/.test(body)) {
    return showVerdict("loading", ["idle", `${thisNode()} is loading`, "It is reading its data directory, and reports on the cluster once that is done."]);
  }
  if (!response.ok) {
    const isText = response.headers.get("content-type")?.startsWith("text/plain");
    return showGone(`Its address answers with HTTP ${response.status}${isText && body.trim() ? `: ${body.trim().slice(0, 200)}` : ""}.`);
  }
  try {
    showReport(JSON.parse(body));
  } catch (error) {
    latest = null;
    byId("report").hidden = true;
    showVerdict("unreadable", ["bad", "The answer is not a status report", `Reload this page. (${error.message})`]);
  }
}

/** Refreshes the page, and schedules the next poll even if that has failed. */
async function poll() {
  try {
    await refresh();
    showFreshness();
  } finally {
    setTimeout(poll, POLL_MS);
  }
}

PLOTS.forEach(addPlot);
setInterval(showFreshness, 1000);
document.addEventListener("visibilitychange", showFreshness);
poll();
