// Shows `overview.json`. Each refresh builds a new page, and copies only the differences into the
// visible one. So the selection, the focus and the view stay, and the data is always current.

/**
 * The parts of `quorate::admin::Overview` that the page shows.
 *
 * @typedef {{ secs: number }} Duration
 * @typedef {{ member: string | null, client: string | null }} Owner
 * @typedef {Owner & { address: string | null, lease: string, token: number, backlog: number,
 *   held: { duration: Duration, is_lower_bound: boolean } | null }} Contender
 * @typedef {{ name: string, kind: string, holders: Contender[], waiters: Contender[] }} WaitQueue
 * @typedef {{ scope: string, name: string, cli_arguments: string, is_paused: boolean,
 *   blocked: number, ordering_keys: number, delayed: number, retrying: number, ready: number,
 *   claimed: number, dead: number, oldest: [string, Duration] | null, worker_count: number,
 *   workers: (Owner & { concurrency: number })[] }} Queue
 * @typedef {{ name: string, timing: string, queue: string, is_paused: boolean,
 *   next_due_ms: number | null, runs: number, skipped: number }} Schedule
 * @typedef {Owner & { name: string, value: string | number[], value_bytes: number }} GroupMember
 * @typedef {{ name: string, member_count: number, members: GroupMember[] }} Group
 * @typedef {{ name: string, count: number, workers: Record<string, number[]> }} Shards
 * @typedef {{ address: string | null, application_version: string | null }} Connection
 * @typedef {{ name: string, connections: number, versions: Connection[] }} Connections
 * @typedef {{ name: string, role: string, is_raft_leader: boolean, zone: string | null,
 *   voter_priority: number, application_version: string | null, address: string,
 *   lag: number | null, obstacle: string | null }} Member
 * @typedef {{ name: string, application_version: string, count: number }} ClientVersion
 * @typedef {{ problem: string, remedy: string,
 *   unlisted?: { count: number, is_lower_bound: boolean } }} Alarm
 * @typedef {{ name: string, cluster: string, state: string, term: number, is_ready: boolean,
 *   is_stalled: boolean, data_age: Duration | null, quota_bytes: number, members: Member[],
 *   client_versions: ClientVersion[], alarms: Alarm[],
 *   store: { keys: number, leases: number, revision: number | bigint,
 *   live_bytes: number, history_bytes: number } }} NodeSummary
 * @typedef {{ node: NodeSummary, locks: WaitQueue[], queues: Queue[], schedules: Schedule[],
 *   groups: Group[], shards: Shards[], clients: Connections[], omitted: string[],
 *   now_ms: number }} Overview
 */

/** @typedef {Node | string | null | Content[]} Content */

/**
 * @template T
 * @typedef {object} List
 * @property {string} title
 * @property {string} [heading] The heading, if it is longer than the title of the link.
 * @property {string} command The command that lists all items.
 * @property {T[]} items
 * @property {boolean} [isPartial] Whether the member may have left items out.
 * @property {Record<string, (item: T) => Content>} columns The columns after the name.
 * @property {(item: T) => number} [rank] Items with a higher rank come first.
 * @property {(item: T) => number} [since] Within a rank, a cut list keeps the lowest numbers.
 * @property {(item: T) => Content} [tag] What follows the name.
 * @property {(item: T) => Content} [note] A line below the row.
 */

const REFRESH_MS = 2000;
/** After this time without a response, the page warns, but still waits until the timeout. */
const PATIENCE_MS = 3000;
const TIMEOUT_MS = 8000;
const MAX_ROWS = 200;
const MAX_NAMES = 5;
const MAX_VALUE_LENGTH = 100;

const header = /** @type {HTMLElement} */ (document.querySelector("header"));
const main = /** @type {HTMLElement} */ (document.querySelector("main"));
const collator = new Intl.Collator("en", { numeric: true });

/**
 * Names become text nodes, never markup.
 * @type {(tag: string, attributes: Record<string, string>, ...content: Content[]) => HTMLElement}
 */
function element(tag, attributes, ...content) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  /** @param {Content} part */
  const add = (part) => {
    if (Array.isArray(part)) part.forEach(add);
    else if (part) node.append(part);
  };
  add(content);
  return node;
}

/** @param {number | bigint} value */
const number = (value) => value.toLocaleString("en-US");
/** @type {(count: number, noun: string) => string} */
const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
/** @type {(count: number, isLowerBound?: boolean) => string} */
const total = (count, isLowerBound) => `${number(count)}${isLowerBound ? "+" : ""}`;
/** @param {Content[]} content */
const faint = (...content) => element("p", { class: "faint" }, content);
/** @param {Content} content */
const bad = (content) => element("span", { class: "bad" }, content);
/** @param {Content[]} content What must stay on one line. */
const word = (...content) => element("span", { class: "word" }, content);
/** @param {string} command */
const code = (command) => element("code", {}, command);
/** @type {(count: number, command: string) => Content} */
const more = (count, command) =>
  count > 0 ? faint(`and ${number(count)} more: `, code(command)) : null;

/** @param {number} bytes */
function size(bytes) {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length);
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${units[power - 1]}` : counted(bytes, "byte");
}

/** @param {number} seconds */
function span(seconds) {
  /** @type {[number, string][]} */
  const units = [[86400, "days"], [3600, "h"], [60, "min"]];
  const [length, unit] = units.find(([length]) => seconds >= 2 * length) ?? [1, "s"];
  return `${Math.floor(seconds / length)} ${unit}`;
}

/**
 * Returns the first lines, and names the command for the rest of all `count`.
 * @type {(lines: Content[], count: number, command: string, max?: number) => Content}
 */
function firstLines(lines, count, command, max = MAX_NAMES) {
  const shown = lines.slice(0, max).map((line) => element("div", {}, line));
  return count > 0 ? [shown, more(count - shown.length, command)] : null;
}

/**
 * Returns the section of a list, or nothing without items.
 * @template {{ name: string }} T
 * @param {List<T>} list
 */
function table(list) {
  const { title, items, rank = () => 0, since = () => 0 } = list;
  if (items.length === 0) return null;
  /** @type {(a: T, b: T) => number} */
  const byName = (a, b) => collator.compare(a.name, b.name);
  // The visible order ignores `since`, so that a row stays in its place when its holder changes.
  const shown = items
    .toSorted((a, b) => rank(b) - rank(a) || since(a) - since(b) || byName(a, b))
    .slice(0, MAX_ROWS)
    .sort((a, b) => rank(b) - rank(a) || byName(a, b));

  /** @type {List<T>["columns"]} */
  const all = { name: (item) => [word(item.name), list.tag?.(item) ?? null], ...list.columns };
  const columns = Object.entries(all);
  const rows = shown.map((item) => {
    const cells = columns.map(([label, show]) => {
      const content = show(item);
      return element("td", { "data-label": label }, content && element("div", {}, content));
    });
    const note = list.note?.(item) ?? null;
    const wide = { colspan: String(columns.length), class: "faint" };
    const below = note && element("tr", {}, element("td", wide, note));
    return element("tbody", { "data-key": item.name }, element("tr", {}, cells), below);
  });
  const head = element("tr", {}, columns.map(([label]) => element("th", {}, label)));
  return element(
    "section",
    { id: title.toLowerCase(), "data-key": title, "data-count": total(items.length, list.isPartial) },
    element("h2", {}, list.heading ?? title),
    element("table", {}, element("thead", {}, head), rows),
    more(items.length - shown.length, list.command),
  );
}

/** @param {Owner} owner */
const ownerName = ({ member, client }) => member ?? (client === null ? "unnamed" : `client ${client}`);

/** @param {Queue} queue */
const isAbandoned = (queue) =>
  queue.ready > 0 && !queue.worker_count && !queue.claimed && !queue.is_paused;

/** @param {Queue} queue */
function workers(queue) {
  if (queue.worker_count === 0) return isAbandoned(queue) ? bad("none") : "none";
  const lines = queue.workers.map((it) => word(`${ownerName(it)} ×${it.concurrency}`));
  return firstLines(lines, queue.worker_count, "quorate queues workers");
}

/** @param {Queue} queue */
function errorsCommand({ cli_arguments, dead, retrying }) {
  if (!dead && !retrying) return null;
  // A job that is retried can be in any state.
  const state = retrying ? "" : " --state dead";
  return ["See the errors: ", code(`quorate queues list ${cli_arguments}${state}`)];
}

/** @param {Contender[]} all */
function contenders(all) {
  const lines = all.slice(0, MAX_NAMES).map(({ address, held, lease, backlog, ...owner }) => [
    word(ownerName(owner)),
    address && [" ", word("at ", address)],
    held && [" ", word(held.is_lower_bound ? "for at least " : "for ", span(held.duration.secs))],
    " ",
    word("(lease ", lease, ")"),
    backlog && !held ? [" ", word("with a backlog of ", String(backlog))] : null,
  ]);
  return firstLines(lines, all.length, "quorate locks");
}

/** @param {GroupMember} member */
function groupValue({ value, value_bytes }) {
  // A value that is not text arrives as a list of bytes, and a large one is left out.
  if (typeof value !== "string" || value === "") return `(${size(value_bytes)})`;
  return value.length > MAX_VALUE_LENGTH ? `${value.slice(0, MAX_VALUE_LENGTH)}…` : value;
}

/** @param {Group} group */
function groupMembers({ members, member_count }) {
  const lines = members.map((it) => [
    word(it.name),
    it.value_bytes ? [" = ", word(groupValue(it))] : null,
    " ",
    word(`(${ownerName(it)})`),
  ]);
  return firstLines(lines, member_count, "quorate groups", members.length);
}

/** @param {Connections} client */
function connections({ versions, connections: count }) {
  const lines = versions.map(({ address, application_version }) => [
    address && [word(address), " "],
    word("version ", application_version ?? "none"),
  ]);
  return firstLines(lines, count, "quorate clients", versions.length);
}

/** @param {unknown[]} values */
const areMixed = (values) => new Set(values).size > 1;

/**
 * Returns "0–3, 7" for [0, 1, 2, 3, 7].
 * @param {number[]} indexes
 */
function runs(indexes) {
  const starts = indexes.filter((it, at) => indexes[at - 1] !== it - 1);
  const ends = indexes.filter((it, at) => indexes[at + 1] !== it + 1);
  return starts.map((start, at) => (start === ends[at] ? start : `${start}–${ends[at]}`)).join(", ");
}

/** @param {Shards} set */
const unowned = (set) => set.count - Object.values(set.workers).flat().length;

/** @type {(schedule: Schedule, now_ms: number) => boolean} */
const isOverdue = ({ is_paused, next_due_ms }, now_ms) =>
  !is_paused && next_due_ms !== null && next_due_ms < now_ms - 60_000;

/** @type {(schedule: Schedule, now_ms: number) => Content} */
function nextRun(schedule, now_ms) {
  if (schedule.is_paused) return "paused";
  if (schedule.next_due_ms === null) return null;
  const seconds = (schedule.next_due_ms - now_ms) / 1000;
  if (isOverdue(schedule, now_ms)) return bad(`${span(-seconds)} overdue`);
  return seconds < 1 ? "now" : `in ${span(seconds)}`;
}

/** @param {Alarm[]} all */
function alarms(all) {
  if (all.length === 0) return null;
  const boxes = all.map(({ problem, remedy }) => {
    const parts = remedy.split("`").map((text, at) => (at % 2 ? code(text) : text));
    return element("p", { class: "alarm" }, element("strong", {}, problem), parts);
  });
  const count = all.reduce((sum, it) => sum + (it.unlisted?.count ?? 1), 0);
  const isLowerBound = all.some((it) => it.unlisted?.is_lower_bound);
  const attributes = { id: "alarms", "data-key": "Alarms", "data-count": total(count, isLowerBound) };
  return element("div", attributes, boxes);
}

/** @param {NodeSummary} node */
function space({ store, quota_bytes }) {
  const value = String(store.live_bytes / quota_bytes);
  const meter = element("meter", { high: "0.75", optimum: "0", value });
  const text = [
    `${counted(store.keys, "key")} ${store.keys === 1 ? "takes" : "take"} `,
    `${size(store.live_bytes)} of the quota of ${size(quota_bytes)}. `,
    `The history takes ${size(store.history_bytes)}. `,
    `Revision ${number(store.revision)}, ${counted(store.leases, "lease")}.`,
  ];
  const content = [element("h2", {}, "Space"), meter, element("p", {}, text)];
  return element("section", { id: "space", "data-key": "Space" }, content);
}

/** @param {string[]} omitted */
function omissions(omitted) {
  if (omitted.length === 0) return null;
  const commands = ["locks", "queues", "schedules", "groups", "shards"];
  return element(
    "div",
    { id: "omitted", "data-key": "Not searched" },
    omitted.map((keys) => faint(`Not searched: ${keys}.`)),
    faint("These commands list more:", commands.map((it) => [" ", word(code(`quorate ${it}`))])),
  );
}

/** @param {Overview} overview */
function buildMain({ node, locks, queues, schedules, groups, shards, clients, omitted, now_ms }) {
  const isPartial = omitted.length > 0;
  /** @param {WaitQueue} lock */
  const since = (lock) => lock.holders[0]?.token ?? 0;
  return element(
    "main",
    {},
    faint(`${node.state} in cluster ${node.cluster}, term ${node.term}`),
    alarms(node.alarms),
    table({
      title: "Members",
      command: "quorate members",
      items: node.members,
      columns: {
        role: (it) => word(it.is_raft_leader ? "Raft leader" : it.role),
        version: (it) => it.application_version && word(it.application_version),
        zone: (it) => it.zone && word(it.zone),
        priority: (it) => (it.voter_priority ? number(it.voter_priority) : null),
        address: (it) => word(it.address),
        lag: (it) => (it.lag === null ? null : number(it.lag)),
        obstacle: (it) => it.obstacle && bad(it.obstacle),
      },
    }),
    // Elections have their own list, so that no number of locks can displace a leader.
    table({
      title: "Elections",
      command: "quorate locks",
      items: locks.filter((it) => it.kind === "election"),
      isPartial,
      since,
      columns: { leader: (it) => contenders(it.holders), waiting: (it) => contenders(it.waiters) },
    }),
    table({
      title: "Locks",
      command: "quorate locks",
      items: locks.filter((it) => it.kind !== "election"),
      isPartial,
      rank: (it) => Number(it.waiters.length > 0),
      since,
      columns: {
        kind: (it) => it.kind,
        "held by": (it) => contenders(it.holders),
        waiting: (it) => contenders(it.waiters),
      },
    }),
    table({
      title: "Queues",
      command: "quorate queues",
      items: queues.map((it) => ({ ...it, name: it.scope + it.name })),
      isPartial,
      rank: (it) => (it.dead || it.retrying ? 2 : Number(isAbandoned(it))),
      tag: (it) => (it.is_paused ? [" ", element("span", { class: "tag" }, "paused")] : null),
      note: errorsCommand,
      columns: {
        workers,
        ready: (it) => number(it.ready),
        claimed: (it) => number(it.claimed),
        delayed: (it) => number(it.delayed),
        blocked: (it) =>
          word(number(it.blocked), it.ordering_keys ? ` (${counted(it.ordering_keys, "key")})` : null),
        retrying: (it) => (it.retrying ? bad(number(it.retrying)) : "0"),
        dead: (it) => (it.dead ? bad(number(it.dead)) : "0"),
        // The age of a job does not count the whole of an outage.
        oldest: (it) =>
          it.oldest && [word(`≥ ${span(it.oldest[1].secs)}`), " ", word("(", it.oldest[0], ")")],
      },
    }),
    table({
      title: "Schedules",
      command: "quorate schedules",
      items: schedules,
      isPartial,
      rank: (it) => Number(isOverdue(it, now_ms)),
      columns: {
        timing: (it) => word(it.timing),
        queue: (it) => word(it.queue),
        next: (it) => nextRun(it, now_ms),
        runs: (it) => number(it.runs),
        skipped: (it) => number(it.skipped),
      },
    }),
    table({
      title: "Groups",
      command: "quorate groups",
      items: groups,
      isPartial,
      columns: { size: (it) => number(it.member_count), members: groupMembers },
    }),
    table({
      title: "Shards",
      command: "quorate shards",
      items: shards,
      isPartial,
      rank: (it) => Number(unowned(it) > 0),
      columns: {
        count: (it) => number(it.count),
        unowned: (it) => (unowned(it) > 0 ? bad(number(unowned(it))) : "0"),
        owners: (it) =>
          Object.entries(it.workers).map(([name, owned]) =>
            element("div", {}, word(name, ":"), " ", runs(owned))),
      },
    }),
    table({
      title: "Clients",
      heading: `Clients of ${node.name}`,
      command: "quorate clients",
      items: clients,
      rank: (it) => Number(areMixed(it.versions.map((link) => link.application_version))),
      columns: { connections: (it) => number(it.connections), from: connections },
    }),
    table({
      title: "Versions",
      heading: "Versions of clients",
      command: "quorate status",
      items: node.client_versions,
      columns: { version: (it) => word(it.application_version), clients: (it) => number(it.count) },
    }),
    space(node),
    omissions(omitted),
  );
}

/** Returns a link to each part of the visible page. */
function links() {
  const parts = /** @type {NodeListOf<HTMLElement>} */ (main.querySelectorAll(":scope > [id]"));
  const all = [...parts].map(({ id, dataset: { key = "", count } }) => {
    const attributes = { href: `#${id}`, "data-key": id, class: id === "alarms" ? "bad" : "" };
    return element("a", attributes, count ? `${key} ${count}` : key);
  });
  return element("nav", { "aria-label": "Sections" }, all);
}

/**
 * Returns the children of a node by keys that are the same in each refresh.
 * @param {Node} parent
 */
function childrenByKey(parent) {
  /** @type {Map<string, ChildNode>} */
  const children = new Map();
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const child of parent.childNodes) {
    const key = `${child.nodeName} ${child instanceof HTMLElement && child.dataset.key}`;
    const count = (counts.get(key) ?? 0) + 1;
    counts.set(key, count);
    children.set(`${count} ${key}`, child);
  }
  return children;
}

/**
 * Makes `shown` equal to `wanted`, and keeps the nodes that both have.
 * @type {(shown: Node, wanted: Node) => void}
 */
function patch(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (!(shown instanceof Element && wanted instanceof Element)) {
    shown.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) shown.setAttribute(name, value);

  const before = childrenByKey(shown);
  const after = childrenByKey(wanted);
  for (const [key, child] of before) {
    if (!after.has(key)) child.remove();
  }
  const selected = document.getSelection()?.anchorNode ?? null;
  let next = shown.firstChild;
  for (const [key, child] of after) {
    const kept = before.get(key);
    if (kept) patch(kept, child);
    // A node that moves loses its selection, so the other nodes move around the selected one.
    if (kept && (kept === next || kept.contains(selected))) next = kept.nextSibling;
    else shown.insertBefore(kept ?? child, next);
  }
}

/**
 * Calls `change`, and then scrolls so that most visible rows are where they were. Not every
 * browser has scroll anchoring, and it follows a single row.
 * @param {() => void} change
 */
function keepView(change) {
  const visible = [...main.querySelectorAll("tbody, h2, .alarm")]
    .map((node) => ({ node, box: node.getBoundingClientRect() }))
    .filter(({ box }) => scrollY > 0 && box.bottom > header.offsetHeight && box.top < innerHeight);
  change();
  const shifts = visible
    .filter(({ node }) => node.isConnected)
    .map(({ node, box }) => node.getBoundingClientRect().top - box.top)
    .sort((a, b) => Math.abs(a) - Math.abs(b));
  // A row that has changed its rank must not pull the view along.
  const median = shifts[(shifts.length - 1) >> 1];
  if (median) scrollBy(0, median);
}

/**
 * Shows the state of the member in the header and in the title of the tab.
 * @param {{ name: string, verb: string, isUp: boolean, hasAlarms: boolean, detail: Content }} state
 */
function showState({ name, verb, isUp, hasAlarms, detail }) {
  document.title = `${isUp && !hasAlarms ? "" : "⚠ "}${isUp ? name : `${name} ${verb}`} · quorate`;
  const colored = element("span", { class: isUp ? "good" : "bad" }, verb);
  const title = element("h1", { "aria-live": "polite" }, `${name} `, colored);
  const text = element("p", { class: isUp ? "faint" : "bad" }, detail);
  patch(header, element("header", { class: isUp ? "" : "down" }, title, text, links()));
}

/** @type {{ name: string, currentAt: number } | null} The member, and the time of its data. */
let last = null;

/** @param {Overview} overview */
function showOverview(overview) {
  const { name, is_ready, is_stalled, data_age, alarms } = overview.node;
  const isFirst = last === null;
  last = { name, currentAt: Date.now() - 1000 * (data_age?.secs ?? 0) };
  const readiness = is_stalled ? "cannot write" : "is ready";
  keepView(() => {
    patch(main, buildMain(overview));
    showState({
      name,
      verb: is_ready ? readiness : "is not ready",
      isUp: is_ready && !is_stalled,
      hasAlarms: alarms.length > 0,
      detail: data_age
        ? `No quorum: this data is at least ${span(data_age.secs)} old.`
        : `A quorum has confirmed this data at ${new Date().toLocaleTimeString()}.`,
    });
  });
  // The browser has looked for the target of the link before the page had any.
  if (isFirst) {
    measureHeader();
    document.getElementById(location.hash.slice(1))?.scrollIntoView();
  }
}

/** @param {Content} reason */
function showFailure(reason) {
  const age = last && [" ", word(`The data below is ${span((Date.now() - last.currentAt) / 1000)} old.`)];
  keepView(() => {
    main.className = "stale";
    const name = last?.name ?? "The member";
    showState({ name, verb: "does not answer", isUp: false, hasAlarms: false, detail: [reason, age] });
  });
}

/**
 * A number would round a revision above 2^53, which a cluster can begin with.
 * @type {(key: string, value: unknown, context?: { source: string }) => unknown}
 */
function keepLargeIntegers(key, value, context) {
  const isRevision = key === "revision" && typeof value === "number";
  return isRevision && context ? BigInt(context.source) : value;
}

/** @type {() => Promise<{ overview: Overview } | { failure: Content }>} */
async function load() {
  try {
    const response = await fetch("overview.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const text = await response.text();
    if (response.ok) return { overview: JSON.parse(text, keepLargeIntegers) };
    if (response.status === 403) {
      return { failure: ["This address is refused: get the current one with ", code("quorate dashboard"), "."] };
    }
    // A proxy can answer with a whole page.
    const isText = response.headers.get("content-type")?.startsWith("text/plain");
    const cause = isText ? `: ${text.trim().slice(0, 2 * MAX_VALUE_LENGTH)}` : "";
    return { failure: `The request has failed with the status ${response.status}${cause}.` };
  } catch (error) {
    // The texts of these errors differ between browsers, and say little.
    const isOtherPage = error instanceof SyntaxError;
    return { failure: isOtherPage ? "Another page has answered: reload." : "The connection has failed." };
  }
}

async function refresh() {
  const warning = setTimeout(showFailure, PATIENCE_MS, "The response is overdue.");
  const result = await load();
  clearTimeout(warning);
  setTimeout(refresh, REFRESH_MS);
  if ("failure" in result) return showFailure(result.failure);
  try {
    showOverview(result.overview);
  } catch (error) {
    // The member can restart with a release whose JSON this script does not know.
    showFailure("This page cannot show its data: reload.");
    throw error;
  }
}

/** Lets the styles keep the target of a link below the header. */
function measureHeader() {
  document.documentElement.style.setProperty("--header-height", `${header.offsetHeight}px`);
}

new ResizeObserver(measureHeader).observe(header);
refresh();
