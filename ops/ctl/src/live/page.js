'use strict';

// Asks for the state again and again, and shows it. Names in it come from clients, so they are only ever inserted as text.

const ASK_EVERY_MS = 2000;
const REPLY_TIMEOUT_MS = 4000;
const CHARTS = ['tokens', 'bytes', 'latency'];
const UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];

const at = (id) => document.getElementById(id);
const count = (n) => n?.toLocaleString('en', { notation: 'compact', maximumFractionDigits: 1 }) ?? '-';
const percent = (n) => (n ?? null) === null ? '-' : `${n.toLocaleString('en', { maximumFractionDigits: 1 })} %`;
const time = (unixMs) => new Date(unixMs).toLocaleTimeString('en-GB');

function bytes(n) {
  const unit = Math.min(UNITS.length - 1, Math.max(0, Math.floor(Math.log2(n || 1) / 10)));
  return `${(n / 1024 ** unit).toLocaleString('en', { maximumSignificantDigits: 3 })} ${UNITS[unit]}`;
}

function duration(ms) {
  const s = Math.round(ms / 1000);
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 60000) return `${(ms / 1000).toFixed(1)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min ${s % 60} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

// A duration in its largest unit.
function span(ms) {
  const [size, unit] = [[864e5, 'd'], [36e5, 'h'], [6e4, 'min']].find(([size]) => ms >= 2 * size) ?? [1e3, 's'];
  return `${Math.round(ms / size)} ${unit}`;
}

// Creates an element with attributes and content.
function make(tag, attributes = {}, ...content) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...content);
  return element;
}

// Changes a text only if it is another one, so that a selection stays and nothing is read aloud twice.
function write(id, text) {
  if (at(id).textContent !== text) at(id).textContent = text;
}

// Shows a table. Columns after the first one are numbers. `none`: the text if there are no rows.
function table(id, head, rows, none) {
  // New rows would end a selection, for example of a session id that is being copied.
  if (!getSelection().isCollapsed && at(id).contains(getSelection().anchorNode)) return;
  const cell = (tag, content, column) => make(tag, column > 0 ? { class: 'number' } : {}, content);
  const line = (tag, cells) => make('tr', {}, ...cells.map((content, column) => cell(tag, content, column)));
  const body = make('tbody', {}, ...rows.map((cells) => line('td', cells)));
  const shown = make('table', {}, make('thead', {}, line('th', head)), body);
  at(id).replaceChildren(rows.length ? shown : make('p', { class: 'none' }, none));
}

function colored(element, color) {
  element.style.background = `var(${color})`;
  return element;
}

function showHelp({ next_step: next, totals, history, time_saved: saved }) {
  write('loaded', `${count(totals.loaded_tokens)} tokens`);
  const hasGained = totals.saved_ms > 0;
  at('gain').hidden = !hasGained;
  at('gain').title = saved;
  write('saved', hasGained ? duration(totals.saved_ms) : '');
  write('time-saved', hasGained || !totals.loaded_tokens ? '' : `Time saved: ${saved}`);
  const recent = history.hit_percent === null ? '' : ` (${percent(history.hit_percent)} in the last ${span(history.span_ms)})`;
  write('hit-rate', totals.lookup_tokens ? `Hit rate: ${percent(totals.hit_percent)}${recent}` : 'No lookup yet');
  write('next-step', next ? `Next step: ${next}` : '');
}

function showLatencies({ history }) {
  const percentile = (us, kind) => {
    if (us === null) return '-';
    const [size, unit] = us < 1e3 ? [1, 'µs'] : us < 1e6 ? [1e3, 'ms'] : [1e6, 's'];
    return `${us === kind.last_bound_us ? '≥ ' : ''}${Number((us / size).toPrecision(3))} ${unit}`;
  };
  const rows = history.latencies.map((kind) => [
    kind.title, count(kind.requests), percentile(kind.p50_us, kind), percentile(kind.p99_us, kind),
  ]);
  const head = [history.latencies_since_start ? 'since the start' : `last ${span(history.span_ms)}`, 'requests', 'p50', 'p99'];
  at('latency-chart').hidden = !rows.length;
  table('latencies', head, rows, 'This server does not report how long its requests take.');
}

function showStoredSessions({ stored_sessions: stored, unix_ms: now }) {
  const rows = (stored?.sessions ?? []).map((s) => [
    make('span', {}, s.session_id, make('small', {}, s.namespace ?? '')), s.durability, count(s.blocks), count(s.tokens),
    `${span(Math.max(0, now - s.changed_unix_ms))} ago`,
  ]);
  table('stored', ['session', 'durability', 'blocks', 'tokens', 'changed'], rows, '');
  write('stored-note', stored?.note ?? '');
}

function showTiers({ tiers: all, missed, totals }) {
  const tiers = all.filter((tier) => tier.state !== 'off').map((tier) => {
    const share = Math.min(100, (100 * tier.used_bytes) / (tier.capacity_bytes || 1));
    const used = `${bytes(tier.used_bytes)} of ${bytes(tier.capacity_bytes)}`;
    const name = [tier.tier, tier.gpu, tier.state === 'read_only' ? '(read only)' : ''].filter(Boolean).join(' ');
    const bar = make('i');
    bar.style.width = `${share}%`;
    const text = make('div', {}, make('b', {}, name), make('span', {}, `${used}, ${percent(Math.floor(share))}`));
    return make('div', { class: 'tier' }, text, make('div', { class: 'track', 'aria-hidden': 'true' }, bar));
  });
  at('tiers').replaceChildren(...tiers);
  const evicted = missed.find((reason) => reason.name === 'evicted')?.tokens ?? 0;
  const share = (100 * evicted) / (totals.lookup_tokens || 1);
  write('evicted', evicted ? `Up to ${percent(share)} of the tokens were evicted too early: a larger cache would have found them.`
    : totals.lookup_tokens ? 'Nothing was evicted too early. A full cache is normal.' : '');
}

function showProblems({ problems }) {
  const verdict = ['No problems', '1 problem'][problems.length] ?? `${problems.length} problems`;
  write('verdict', verdict);
  at('verdict').className = problems.length ? 'bad' : 'good';
  const item = ({ problem, next_step: next }) => make('li', {}, problem, ...(next ? [make('span', {}, next)] : []));
  at('problems').replaceChildren(...problems.map(item));
}

function showNodes({ nodes, cluster, state: own }) {
  at('cluster').hidden = !cluster || own === 'removed';
  if (at('cluster').hidden) return write('tolerance', own === 'removed' ? '' : 'This server runs alone, without a cluster.');
  const answering = `${cluster.answering_nodes} of ${cluster.nodes}`;
  write('tolerance', `${answering} nodes answer, and ${cluster.nodes_that_can_fail || 'none'} of them can fail.`);
  const space = (used, capacity) => (capacity ? `${bytes(used)} of ${bytes(capacity)}` : capacity === 0 ? 'off' : '-');
  const rate = (n) => (n === null ? '-' : `${bytes(n)}/s`);
  const figures = (of) => [
    of.release ?? '-', space(of.dram_used_bytes, of.dram_capacity_bytes), space(of.nvme_used_bytes, of.nvme_capacity_bytes),
    count(of.lookup_tokens), percent(of.hit_percent), rate(of.loaded_bytes_per_s), rate(of.stored_bytes_per_s),
  ];
  // Nodes that need attention come first, because a long table scrolls.
  const serves = (node) => node.state === 'serving';
  const rows = [...nodes].sort((a, b) => serves(a) - serves(b)).map((node) => {
    const roles = [node.this_server && 'this one', node.session_log !== 'learner' && node.session_log].filter(Boolean);
    const name = make('span', {}, `${node.node} ${node.name}`, make('small', {}, roles.join(', ')));
    return [name, make('span', serves(node) ? {} : { class: 'away' }, node.state), ...figures(node)];
  });
  const head = ['node', 'state', 'release', 'DRAM', 'NVMe', 'tokens looked up', 'hits', 'loaded', 'stored'];
  table('nodes', head, [...rows, ['total', answering, ...figures(cluster)]], '');
}

function showResults({ found, missed, totals }) {
  const kinds = [['found', 'found in ', found], ['missed', 'missed: ', missed]];
  const results = kinds.flatMap(([kind, text, all]) => all.map((result, index) => ({
    ...result, name: text + result.name.replaceAll('_', ' '), color: `--${kind}-${Math.min(index, 2)}`,
  })));
  at('results-bar').replaceChildren(...results.map(({ tokens, color }) => {
    const part = colored(make('i'), color);
    part.style.flexGrow = tokens;
    return part;
  }));
  const rows = results.map(({ name, color, tokens, tokens_per_s: rate }) => [
    make('span', {}, colored(make('span', { class: 'swatch' }), color), name), count(rate), count(tokens),
    percent((100 * tokens) / totals.lookup_tokens),
  ]);
  const none = totals.lookup_tokens ? 'This server does not report where tokens were found.' : 'Nothing was looked up yet.';
  table('results', ['result', 'tokens/s', 'tokens', 'share'], rows, none);
}

function show(state) {
  write('node', state.node);
  document.title = `${state.problems.length ? '(!) ' : ''}KVKeep ${state.node}`;
  const activity = state.state === 'removed' ? 'removed, running' : state.state;
  write('about', state.endpoint + (state.failure ? '' : `, ${activity} for ${duration(state.uptime_ms)}`));
  showHelp(state);
  showTiers(state);
  showLatencies(state);
  showStoredSessions(state);
  showProblems(state);
  showNodes(state);
  showResults(state);
  const sessions = state.sessions.map((s) => [
    make('span', {}, s.session, make('small', {}, s.tenant)), count(s.tokens_per_s), count(s.tokens), bytes(s.bytes),
  ]);
  table('sessions', ['session', 'tokens/s', 'tokens', 'size'], sessions, 'No session has loaded anything yet.');
  const models = state.models.map((m) => [
    make('span', {}, m.model, make('small', {}, m.tenant)), count(m.lookup_tokens), percent(m.hit_percent),
    m.saved_ms === null ? 'unknown' : duration(m.saved_ms),
  ]);
  table('models', ['model', 'tokens', 'found', 'time saved'], models, 'No model has used this server yet.');
  const share = (used, quota) => (quota ? `${bytes(used)} of ${bytes(quota)}` : bytes(used));
  const quotas = state.tenants.map((t) => [
    t.name, share(t.dram_bytes, t.dram_quota_bytes), share(t.nvme_bytes, t.nvme_quota_bytes),
  ]);
  at('quotas').hidden = !quotas.length;
  table('quotas', ['quota of', 'DRAM', 'NVMe'], quotas, '');
  at('state').hidden = false;
}

// Says whether the numbers are from now. `problem`: why not.
function showConnection(problem) {
  write('connection', problem ?? 'live');
  at('connection').className = problem ? 'lost' : '';
  at('state').className = problem ? 'old' : '';
  if (!problem) return;
  document.title = 'KVKeep: no connection';
  write('verdict', 'No connection');
  at('verdict').className = 'bad';
}

async function ask(path) {
  const reply = await fetch(path, { signal: AbortSignal.timeout(REPLY_TIMEOUT_MS) });
  if (!reply.ok) throw new Error('open the new address that it has printed');
  return reply;
}

// The console draws each chart for the width that it has here. A chart holds numbers only, and no name of a client.
async function showChart(name) {
  const container = at(`${name}-chart`);
  const reply = await ask(`chart/${name}/${container.clientWidth}/${-60 * new Date().getTimezoneOffset()}`);
  charts.replace(container, await reply.text());
}

let repliedAt = Date.now();

async function refresh() {
  try {
    const state = await (await ask('state')).json();
    repliedAt = Date.now();
    show(state);
    showConnection(state.failure && `No connection to the server since ${time(state.unix_ms)}: ${state.failure}`);
    await Promise.all(CHARTS.map(showChart));
  } catch (error) {
    const reason = error.message.startsWith('open') ? error.message : 'start it again, and open its new address';
    showConnection(`kvkeep console has not replied since ${time(repliedAt)}: ${reason}`);
  }
  setTimeout(refresh, ASK_EVERY_MS);
}

refresh();
