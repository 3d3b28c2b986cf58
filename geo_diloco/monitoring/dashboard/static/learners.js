// The tables of learners and of people. Each holds one page of rows, however large the run is.

import { bitRate, byId, compact, compareNames, decimal, element, fill, integer, machineId, note, percent, unitOf } from "./text.js";

const PAGE_SIZE = 10;
const CONTRIBUTORS_MAX = 1024; // a status omits former learners beyond this number
const detail = (text) => element("p", { class: "note detail" }, text ?? "");
const COLUMNS = [
  ["name", "Learner", (row) => [
    element("bdi", { class: "name", title: row.name }, row.name),
    note(row.name === row.host ? row.id : ""),
  ]],
  ["share", "Contribution", (row) => [
    element("progress", { value: row.share, "aria-hidden": true }),
    percent(row.share),
    note(`${compact(row.tokens_merged)} ${view.unit.toLowerCase()}`),
  ]],
  ["state", "State", (row) => [element("p", { class: "detail", "data-tone": row.tone }, row.state), detail(row.reason)]],
  ["rounds", "Rounds", (row) => [integer(row.rounds)]],
  ["tokens_per_s", "Tokens/s", (row) => [compact(row.tokens_per_s)]],
  ["loss", "Training loss", (row) => [decimal(row.loss)]],
  ["heldout", "Own held-out loss", (row) => [decimal(row.heldout), note(row.heldout == null ? "" : `first ${decimal(row.first_heldout)}`)]],
  ["upload_bytes_per_s", "Uplink", (row) => [bitRate(row.upload_bytes_per_s), detail(row.uplink)]],
];
const view = { rows: [], empty: "", unit: "Tokens", key: "share", descending: true, page: 0 };

export function showLearners(status, isStale) {
  const peers = [...status.learners, ...status.contributors];
  const standings = new Map(status.standings.map((each) => [each.peer, each]));
  const listed = peers.reduce((sum, each) => sum + each.tokens_merged, 0) || 1;
  const total = status.contributors.length < CONTRIBUTORS_MAX ? listed : Math.max(listed, status.tokens_total);
  const uses = new Map();
  for (const { host } of peers) uses.set(host, (uses.get(host) ?? 0) + 1);
  const idOf = (peer) => machineId(peer, status.machines);
  const nameOf = ({ host, peer }) => (!host ? idOf(peer) : uses.get(host) > 1 ? `${host} · ${idOf(peer)}` : host);
  view.rows = peers.map((each) => ({
    ...each,
    ...stateOf(each, standings.get(each.peer), status.finished, isStale),
    id: idOf(each.peer),
    name: nameOf(each),
    share: each.tokens_merged / total,
  }));
  view.unit = unitOf(status);
  const rateColumn = COLUMNS.findIndex(([key]) => key === "tokens_per_s");
  byId("columns").children[rateColumn].querySelector("button").textContent = `${view.unit}/s`;
  view.empty = status.tokens_total ? "This peer has no list of learners." : "No learner has joined.";
  draw();
  showCredit(status.credit);
}

function showCredit({ people, tokens, leaders }) {
  const shown = leaders.slice(0, PAGE_SIZE);
  const cells = (person) => [
    [element("bdi", { class: "name", title: person.name }, person.name || person.id), note(person.name ? person.id : "")],
    [percent(person.tokens / (tokens || 1)), note(`${compact(person.tokens)} ${view.unit.toLowerCase()}`)],
    [integer(person.machines)],
  ];
  fill("leaders", ...shown.map((person) => element("tr", {}, ...cells(person).map((cell) => element("td", {}, ...cell)))));
  fill("people", people > shown.length ? `The first ${shown.length} of ${integer(people)} people` : "");
  byId("credit").hidden = people < 2 && !leaders.some((person) => person.name);
}

function stateOf(learner, standing, finished, isStale) {
  const reason = standing && `${standing.rejected} rejected: ${standing.reason}`;
  if (standing?.state === "excluded") return { state: "excluded", tone: "bad", reason };
  if (finished) return { state: "took part", tone: "", reason };
  if (learner.connected === undefined) return { state: isStale ? "unknown" : "left", tone: "", reason };
  if (!learner.connected && (learner.is_volunteer || learner.has_left)) return { state: "left", tone: "", reason };
  if (!learner.connected) return { state: "disconnected", tone: "warn", reason };
  const isMissed = learner.doing_code === "silent" && !learner.is_volunteer;
  return { state: learner.doing || "connected", tone: standing || isMissed ? "warn" : "", reason };
}

function compare(first, second) {
  const [a, b] = [first[view.key], second[view.key]];
  if (a == null || b == null) return (a == null) - (b == null);
  return (typeof a === "string" ? compareNames(a, b) : a - b) * (view.descending ? -1 : 1);
}

function draw() {
  const query = byId("filter").value.trim().toLowerCase();
  const rows = view.rows.filter((row) => `${row.name} ${row.id} ${row.peer} ${row.person ?? ""} ${row.state}`.toLowerCase().includes(query));
  const lastPage = Math.max(0, Math.ceil(rows.length / PAGE_SIZE) - 1);
  view.page = Math.min(view.page, lastPage);
  const start = view.page * PAGE_SIZE;
  const shown = rows.sort(compare).slice(start, start + PAGE_SIZE);
  const isShown = (key) => key !== "heldout" || view.rows.some((row) => row.heldout != null);
  const cells = (row) => COLUMNS.filter(([key]) => isShown(key)).map(([, , cell]) => element("td", {}, ...cell(row)));
  fill("rows", ...shown.map((row) => element("tr", {}, ...cells(row))));
  const empty = view.rows.length ? "No learner matches the filter." : view.empty;
  fill("range", rows.length ? `${integer(start + 1)}–${integer(start + shown.length)} of ${integer(rows.length)}` : empty);
  byId("learners").hidden = !rows.length;
  byId("filter").hidden = !view.rows.length;
  byId("pages").hidden = !lastPage;
  byId("previous").disabled = !view.page;
  byId("next").disabled = view.page === lastPage;
  COLUMNS.forEach(([key], index) => {
    const order = view.descending ? "descending" : "ascending";
    byId("columns").children[index].hidden = !isShown(key);
    byId("columns").children[index].setAttribute("aria-sort", key === view.key ? order : "none");
  });
}

function change(values) {
  Object.assign(view, { page: 0 }, values);
  draw();
}

for (const [key, title] of COLUMNS) {
  const button = element("button", { type: "button" }, title);
  const isNumber = key !== "name" && key !== "state";
  button.addEventListener("click", () => change({ key, descending: key === view.key ? !view.descending : isNumber }));
  byId("columns").append(element("th", { scope: "col" }, button));
}
byId("filter").addEventListener("input", () => change({}));
byId("previous").addEventListener("click", () => change({ page: view.page - 1 }));
byId("next").addEventListener("click", () => change({ page: view.page + 1 }));
