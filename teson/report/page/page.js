const runs = data.runs, several = runs.length > 1;
const Unit = runs.every(run => run.counts_samples) ? 'Samples' : 'Tokens', unit = Unit.toLowerCase();
const hasReplicas = runs.some(run => !run.is_torchrun || run.time.replicas > 1);

const textCell = text => make('td', {textContent: text});
const headings = (names, leftAligned) => make('tr', {}, ...names.map((name, i) => make('th', {className: i === leftAligned ? 'left' : ''}, name)));
const titled = (title, ...children) => make('section', {}, make('h2', {}, title), ...children);
const note = text => make('p', {className: 'note'}, text);
const runDot = index => several ? dot(index) : null;

function duration(seconds) {
  if (!known(seconds)) return '–';
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 100) return `${+seconds.toPrecision(3)} s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 60) return `${minutes} min`;
  const hours = Math.floor(minutes / 60);
  return hours < 48 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}
const milliseconds = value => known(value) ? value.toFixed(1) : '–';
const lostSeconds = run => run.time.shares.reduce((sum, share) => sum + (share.lost ? share.seconds : 0), 0);
const goodput = run => known(run.time.goodput) ? `${(100 * run.time.goodput).toFixed(1)} %` : '–';
const mfuOf = run => known(run.mfu) ? `${(100 * run.mfu).toFixed(1)} %` : '–';
const timeOf = run => run.time.sessions.length === 1 && run.headline.seconds || duration(run.time.seconds);

// Curves over steps. Each of `parts` is a label and a function that gives a run's curve, and each curve has its own colour.
// Where points stand for several steps, a band shows the least and the most. `options.spikes` names the metric whose spikes are marked.
// With `options.logged`, the values are the script's own, so a curve of zeros is shown too.
function chart(title, parts, options = {}) {
  const readout = make('div', {className: 'readout'});
  const place = make('div');
  const section = make('section', {}, make('div', {className: 'head'}, make('h2', {textContent: title}), readout), place);
  const tables = [], lines = [];
  runs.forEach((run, index) => parts.forEach(([label, of], part) => {
    const curve = of(run);
    if (!curve || !curve.steps.length) return;
    const banded = curve.low !== undefined;
    tables.push([curve.steps, curve.mean, ...(banded ? [curve.low, curve.high] : [])]);
    lines.push({index: index + part * runs.length, label: several && part ? `${run.name} ${label}` : label, banded,
                points: curve === run.validation || curve.steps.length === 1});
  }));
  // What a script does not report is recorded as zero.
  if (!options.logged && !tables.some(([, means]) => means.some(Boolean))) return null;
  let plot = null;
  const draw = () => {
    if (plot) plot.destroy();
    const series = [{}], bands = [], shown = [];
    for (const line of lines) {
      const own = colour(runColour(line.index));
      shown.push({at: series.length, ...line});
      series.push(line.points
        ? {stroke: own, width: 1.5, dash: [5, 4], points: {show: true, size: 6, fill: own}}
        : {stroke: own, width: 1.6, points: {show: false}});
      if (!line.banded) continue;
      bands.push({series: [series.length + 1, series.length], fill: own + '2e'});
      for (let side = 0; side < 2; ++side) series.push({stroke: 'transparent', width: 0, points: {show: false}});
    }
    const grid = {stroke: colour('grid'), width: 1};
    const axis = {stroke: colour('soft'), grid, ticks: {show: false}, font: '11px system-ui'};
    const powers = {...grid, filter: (_, ticks) => ticks.map(tick => Math.abs(Math.log10(tick) % 1) < 1e-9 ? tick : null)};
    plot = new uPlot({
      width: place.clientWidth, height: options.height || 190, legend: {show: false}, bands, series,
      scales: {x: {time: false}, y: options.log ? {distr: 3} : {}},
      axes: [{...axis, size: 28, values: (_, ticks) => ticks.map(tick => Number.isInteger(tick) ? short(tick) : '')},
             {...axis, size: 54, grid: options.log ? powers : grid, values: (_, ticks) => ticks.map(tick => known(tick) ? short(tick) : '')}],
      cursor: {sync: {key: 'steps', setSeries: false}, y: false, points: {show: false}, drag: {x: true, y: false}},
      hooks: {
        drawAxes: [u => {
          const context = u.ctx;
          context.save();
          context.lineWidth = devicePixelRatio;
          context.strokeStyle = colour('bad') + 'bb';
          context.setLineDash([3 * devicePixelRatio, 3 * devicePixelRatio]);
          const mark = (step, label = '') => {
            const x = Math.round(u.valToPos(step, 'x', true)) + 0.5;
            if (x < u.bbox.left || x > u.bbox.left + u.bbox.width) return;
            context.beginPath();
            context.moveTo(x, u.bbox.top);
            context.lineTo(x, u.bbox.top + u.bbox.height);
            context.stroke();
            context.fillText(label, x + 4 * devicePixelRatio, u.bbox.top + 8 * devicePixelRatio);
          };
          for (const run of runs) for (const failure of run.time.failures) mark(failure.step);
          context.setLineDash([]);
          context.strokeStyle = context.fillStyle = colour('soft');
          context.textAlign = 'left';
          for (const run of runs) for (const rewind of run.rewinds) mark(rewind.step, 'rewind');
          for (const run of runs) for (const origin of run.origins) mark(origin.step, 'branch');
          context.restore();
        }],
        draw: options.spikes ? [u => markSpikes(u, options.spikes)] : [],
        setCursor: [u => tell(u, shown)],
      },
    }, uPlot.join(tables), place);
    tell(plot, shown);
  };
  const tell = (u, shown) => {
    const at = u.cursor.idx;
    const texts = shown.map(line => {
      const values = u.data[line.at];
      let index = known(at) ? at : values.length - 1;
      while (index >= 0 && !known(values[index])) --index;
      return index < 0 ? '' : `${line.label} ${short(values[index])}`.trim();
    });
    readout.replaceChildren(known(at) ? `step ${u.data[0][at].toLocaleString('en')}` : lines.some(line => line.banded) ? 'mean of the last steps' : 'last step');
    shown.forEach((line, i) => texts[i] && readout.append(dot(line.index), texts[i]));
  };
  charts.push({draw, fit: () => plot && plot.setSize({width: place.clientWidth, height: options.height || 190})});
  return section;
}
const charts = [];

// A ring around each spike, with its step where there is room. A value that is not finite is at the top.
function markSpikes(u, name) {
  const context = u.ctx, {left, top, width} = u.bbox, radius = 5 * devicePixelRatio;
  context.save();
  context.setLineDash([]);
  context.lineWidth = 1.5 * devicePixelRatio;
  context.strokeStyle = context.fillStyle = colour('bad');
  context.textAlign = 'right';
  let labelled = left;
  for (const spike of runs.flatMap(run => run.spikes.latest).filter(each => each[name].high).sort((a, b) => a.step - b.step)) {
    const x = u.valToPos(spike.step, 'x', true), y = known(spike[name].found) ? u.valToPos(spike[name].found, 'y', true) : top;
    if (x < left || x > left + width) continue;
    context.beginPath();
    context.arc(x, y, radius, 0, 2 * Math.PI);
    context.stroke();
    const label = `step ${spike.step}`;
    if (x - context.measureText(label).width - 3 * radius > labelled) context.fillText(label, x - radius, y - 2 * radius);
    labelled = x;
  }
  context.restore();
}

function spikeTable() {
  const cell = value => make('td', {className: value.high ? 'high' : ''},
    `${value.high && !known(value.found) ? 'not finite' : short(value.found)} (${short(value.usual)})`);
  const rows = runs.flatMap((run, index) => run.spikes.latest.map(spike => make('tr', {},
    make('td', {}, runDot(index), String(spike.step)), cell(spike.loss), cell(spike.gradient_norm),
    make('td', {className: 'left wide'}, make('code', {textContent: spike.command})))));
  if (!rows.length) return null;
  const total = runs.reduce((sum, run) => sum + run.spikes.total, 0);
  const columns = ['step', 'loss (median before)', 'gradient norm (median before)', 'to see its samples and gradients'];
  return make('section', {id: 'spikes'}, make('h2', {textContent: 'Spikes'}), make('div', {className: 'scroll spikes'}, make('table', {},
    headings(columns, 3), ...rows.reverse())),
    total > rows.length ? note(`the latest ${rows.length} of ${total}`) : null);
}

function figures() {
  if (several) {
    const columns = ['run', 'steps', 'loss', 'validation loss', unit, `${unit} a second`, 'p50 TFLOP/s per worker', 'p50 MFU', 'time', 'goodput', 'failures', 'time lost'];
    return make('section', {className: 'scroll'}, make('table', {},
      headings(columns),
      ...runs.map((run, index) => make('tr', {},
        make('td', {title: run.folder}, dot(index), run.name),
        ...[(run.steps || 0).toLocaleString('en'), run.headline.loss, run.headline.validation, run.headline.tokens,
            run.headline.tokens_per_s, short(run.tflops), mfuOf(run), timeOf(run), goodput(run), run.time.failures_total, duration(lostSeconds(run))]
          .map(textCell)))));
  }
  const run = runs[0], figure = (value, name) => value === '–' ? null : make('div', {}, make('b', {textContent: value}), make('span', {textContent: name}));
  return make('section', {className: 'figures'},
    figure(run.headline.loss, 'loss'),
    figure(run.headline.validation, 'validation loss'),
    figure(`${(run.steps || 0).toLocaleString('en')} of ${run.steps_planned.toLocaleString('en')}`, 'steps'),
    figure(run.headline.tokens, unit),
    figure(run.headline.tokens_per_s, `${unit} a second${run.headline.seconds && run.time.sessions.length > 1 ? ', last session' : ''}`),
    figure(short(run.tflops), 'p50 TFLOP/s per worker'),
    figure(mfuOf(run), 'p50 MFU'),
    figure(timeOf(run), run.time.sessions.length > 1 ? 'time, all sessions' : 'time'),
    figure(goodput(run), 'goodput'),
    figure(String(run.time.failures_total), run.time.failures_total ? `failures; ${duration(lostSeconds(run))} lost` : 'failures'));
}

// How many replicas trained at each time. Where that changed within a part of the time, the fewest.
function crowd(time) {
  if (!time.fewest.length || !hasReplicas) return null;
  const x = part => `${100 * part / time.fewest.length}%`;
  const points = time.fewest.flatMap((count, part) => {
    const y = `${100 - 100 * Math.min(1, count / time.replicas)}%`;
    return [`${x(part)} ${y}`, `${x(part + 1)} ${y}`];
  });
  return make('div', {className: 'row'}, make('span', {textContent: `0 to ${time.replicas}`}),
    make('div', {className: 'bar crowd', title: 'how many replicas trained', style: `clip-path: polygon(0 100%, ${points.join(', ')}, 100% 100%)`}));
}

// A bar a replica: blue while it trains, red from a failure until its replacement has done a step, grey before the first step.
const rows_max = 32;
function replicas(run, index) {
  const time = run.time, total = time.seconds || 1;
  const place = (from, to) => `left: ${100 * from / total}%; width: ${100 * Math.max(0, to - from) / total}%`;
  const struck = new Set(time.failures.map(failure => failure.replica));
  let shown = [...Array(time.replicas).keys()];
  if (shown.length > rows_max) shown = shown.filter(replica => struck.has(replica)).slice(0, rows_max);
  const rows = shown.map(replica => make('div', {className: 'row'}, make('span', {textContent: hasReplicas ? `replica ${replica}` : 'all ranks'}),
    make('div', {className: 'bar'},
      ...time.sessions.map(([begin, training]) => make('i', {className: 'wait', style: place(begin, training), title: `starting: ${duration(training - begin)}`})),
      ...time.sessions.slice(1).map(([begin]) => make('i', {className: 'cut', style: `left: ${100 * begin / total}%`})),
      ...time.failures.filter(failure => failure.replica === replica).map(failure => make('i', {
        className: 'bad', style: place(failure.at, failure.back),
        title: `${failure.cause} after step ${failure.step}`})))));
  const ticks = [0, 1, 2, 3, 4].map(part => make('i', {style: `left: ${25 * part}%`, textContent: part ? duration(total * part / 4) : '0'}));
  return make('div', {className: 'run'}, several ? make('div', {}, dot(index), run.name) : null, crowd(time), ...rows,
    time.replicas > shown.length ? note(`${time.replicas - shown.length} more replicas are not shown`) : null,
    make('div', {className: 'row'}, make('span'), make('div', {className: 'ticks'}, ...ticks)));
}

const nameOf = share => share.what.replaceAll('_', ' ');
function largestLoss(run) {
  const [largest] = run.time.shares.filter(share => !['useful_steps', 'waiting_for_calls'].includes(share.what)).sort((a, b) => b.seconds - a.seconds);
  if (!largest) return null;
  const interval = run.is_torchrun ? "the script's save interval" : 'checkpoint.interval';
  const remedies = {
    checkpoints: `Raise ${interval}, or save to faster storage.`,
    detection: run.is_torchrun ? 'Set a shorter --hang-timeout.' : 'Lower cluster.heartbeat_ms.',
    restarts: `With ${run.is_torchrun ? 'teson launch and ' : ''}more replicas, the survivors train on meanwhile.`,
    waiting_for_hosts: 'Add hot spares with --spares.',
    repeated_steps: `Lower ${interval}.`,
    fewer_replicas: 'If hosts fail, add hot spares with --spares.',
  };
  const remedy = remedies[largest.what] || 'It recurs with each session, so a longer one loses less.';
  return make('p', {}, `The largest loss is ${nameOf(largest)}. ${remedy}`);
}

// Without steps, nothing tells training from a long start.
const timeSection = () => !runs.some(run => run.steps) ? null : titled('Where the time went',
  make('div', {className: several ? 'columns' : ''}, ...runs.map(shares)));
function shares(run, index) {
  const total = run.time.seconds;
  let bad = 0;
  const colours = run.time.shares.map((share, i) => share.lost ? `color-mix(in srgb, var(--bad) ${100 - 22 * (bad++ % 4)}%, var(--card))`
    : i === 0 ? 'var(--good)' : i === 1 ? 'var(--wait)' : 'color-mix(in srgb, var(--wait) 55%, var(--card))');
  return make('div', {className: 'run'}, several ? make('div', {}, dot(index), run.name) : null,
    make('div', {className: 'shares'}, ...run.time.shares.map((share, i) =>
      make('i', {style: `background: ${colours[i]}; flex: ${share.seconds / total}`, title: `${nameOf(share)}: ${duration(share.seconds)}`}))),
    make('table', {}, ...run.time.shares.map((share, i) => make('tr', {},
      make('td', {className: 'wide'}, make('span', {className: 'dot', style: `background: ${colours[i]}`}), nameOf(share)),
      textCell(duration(share.seconds)),
      textCell(`${(100 * share.seconds / total).toFixed(1)} %`)))),
    largestLoss(run));
}

// How often replicas failed, and how long most recoveries took.
const often = run => run.time.failures_total < 1 ? null : make('p', {}, runDot(runs.indexOf(run)),
  `MTBF ${duration(run.time.figures.between)} (95 % confidence interval: ${duration(run.time.figures.between_low)} to ` +
  `${duration(run.time.figures.between_high)}), ${short(run.time.figures.replica_hour)} failures per ${hasReplicas ? 'replica-' : ''}hour` +
  (run.time.hosts > 1 ? `, ${short(run.time.figures.host_hour)} per host-hour` : '') +
  (run.time.hosts > 1 && run.time.figures.worst_hosts.length
    ? `. Most often on ${run.time.figures.worst_hosts.map(([host, count]) => `${host} (${count})`).join(', ')}` : ''));
const phases = hasReplicas ? ['detect', 'reconfigure', 'commit', 'rejoin'] : [];
const quantiles = (run, index) => run.time.failures_total < 2 || !hasReplicas ? [] : ['p50', 'p90', 'max'].map((name, i) => make('tr', {},
  make('td', {}, runDot(index), name), make('td', {colSpan: 5}),
  ...phases.map(phase => textCell(milliseconds(run.time.figures[phase][i])))));

const storyOf = failure => [
  (hasReplicas && failure.replica >= 0 ? `replica ${failure.replica}: ` : '') + failure.cause + (known(failure.detect) ? ' (injected)' : ''),
  failure.evidence,
  failure.resume,
].map(line => make('div', {}, line));

const failures_max = 100;
function failureTable() {
  const all = runs.flatMap((run, index) => run.time.failures.map(failure => ({...failure, index})));
  if (!all.length) return null;
  const total = runs.reduce((sum, run) => sum + run.time.failures_total, 0);
  const columns = ['at', 'host', 'what happened', 'after step', 'steps lost', 'time lost'];
  if (hasReplicas) columns.push('detect ms', 'reconfigure ms', 'first commit ms', 'rejoin ms');
  return titled('Failures', ...runs.map(often).filter(line => line), make('div', {className: 'scroll'}, make('table', {},
    headings(columns, 2),
    ...all.slice(-failures_max).map(failure => make('tr', {},
      make('td', {}, runDot(failure.index), duration(failure.at)),
      textCell(failure.host),
      make('td', {className: 'left wide'}, ...storyOf(failure)),
      textCell(failure.step.toLocaleString('en')),
      textCell(failure.steps_lost),
      textCell(duration(failure.seconds_lost)),
      ...phases.map(phase => textCell(milliseconds(failure[phase]))))), ...runs.flatMap(quantiles))),
    total > failures_max ? note(`the newest ${failures_max} of ${total}; all are in events.jsonl`) : null);
}

// A row for each of a run's `eventsOf`, which have a step, a time and a text.
function eventRows(eventsOf, preposition) {
  return runs.flatMap((run, index) => eventsOf(run).map(event => make('tr', {},
    make('td', {title: event.time}, runDot(index), `${preposition} step ${event.step.toLocaleString('en')}`),
    make('td', {className: 'left wide', textContent: event.changes ?? event.found}))));
}
const eventTable = (title, rows) => rows.length ? titled(title, make('table', {}, ...rows)) : null;

function auditTable() {
  const rows = eventRows(run => run.audits.failed, 'after');
  const audits = runs.reduce((sum, run) => sum + run.audits.clean, rows.length);
  return eventTable(`Silent data corruption: ${rows.length} of ${audits.toLocaleString('en')} audits failed`, rows);
}

function configuration() {
  if (!several) {
    return make('section', {}, make('details', {}, make('summary', {textContent: 'Configuration'}), make('pre', {textContent: data.configuration})));
  }
  if (!data.differences.length) return titled('The configurations do not differ');
  return titled('What differs between the configurations', make('div', {className: 'scroll'},
    make('table', {}, make('tr', {}, make('th'), ...runs.map((run, index) => make('th', {}, dot(index), run.name))),
      ...data.differences.map(row => make('tr', {}, textCell(row.key), ...row.values.map(textCell))))));
}

// A living run rewrites this file, so the page reloads itself whenever its reader has left it alone for a while.
function liveLine({written, step, saved, kind}) {
  let timer;
  const postpone = () => {
    clearTimeout(timer);
    timer = setTimeout(() => location.reload(), 30000);
  };
  for (const name of ['load', 'pointermove', 'scroll', 'keydown']) addEventListener(name, postpone);
  const ago = time => `${duration(Math.max(1, Math.round(Date.now() / 1000 - time)))} ago`;
  const checkpoint = step ? `newest ${kind}: step ${step}, saved ${ago(saved)}` : 'no checkpoint recorded';
  return make('p', {id: 'live', textContent: `Updated ${ago(written)} · ${checkpoint}`});
}

document.title = `${runs.map(run => run.name).join(', ')} – Tesón`;
const ratio = curve => {
  const low = Math.min(...(curve.low || curve.mean).filter(value => value > 0)), high = Math.max(...(curve.high || curve.mean));
  return high / low;
};
const positive = name => runs.every(run => (run[name].low || run[name].mean).every(value => value > 0));
const titles = new Map([
  ['gradient_norm', 'Gradient norm, before clipping'], ['tokens_per_s', `${Unit} a second`], ['learning_rate', 'Learning rate'],
  ['router_aux_loss', 'Router auxiliary loss'], ['expert_load_max', 'Expert load']]);
for (const name of runs[0].curves) {
  if (!titles.has(name) && name !== 'loss' && name !== 'expert_load_min') titles.set(name, name);
}
const named = (label, name) => [label, run => run[name]];
function metricChart(name, title) {
  if (name === 'expert_load_max') return chart(title, [named('max', name), named('min', 'expert_load_min')]);
  return chart(title, [named('', name)], name !== 'gradient_norm' ? {} : {spikes: name, log: positive(name) && runs.some(run => ratio(run[name]) > 30)});
}
function loggedCharts() {
  const names = [...new Set(runs.flatMap(run => (run.logged || []).map(([name]) => name)))];
  const charts = names.map(name => chart(name, [['', run => new Map(run.logged).get(name)]], {logged: true}));
  return names.length ? make('div', {className: 'two'}, ...charts) : null;
}
document.querySelector('main').append(...[
  make('header', {}, make('h1', {textContent: several ? `${runs.length} runs` : runs[0].name}),
    make('p', {textContent: several ? 'Drag over a curve to look closer; a double click shows all again.'
      : `${runs[0].status} · ${runs[0].folder} · drag over a curve to look closer, a double click shows all again`}),
    !several && runs[0].live ? liveLine(runs[0].live) : null),
  figures(),
  chart('Loss', [named('training', 'loss'), ['validation', run => run.validation]], {height: 320, spikes: 'loss'}),
  loggedCharts(),
  runs.every(run => run.is_torchrun) ? null : spikeTable(),
  make('div', {className: 'two'}, ...[
    ...[...titles].map(([name, title]) => metricChart(name, title)),
    several ? null : timeSection(),
  ].filter(part => part)),
  several ? timeSection() : null,
  titled('Timeline', ...runs.map(replicas)),
  eventTable('Branches', eventRows(run => run.origins, 'from')),
  eventTable('Rewinds', eventRows(run => run.rewinds, 'to')),
  auditTable(),
  failureTable(),
  configuration(),
].filter(part => part));
const drawAll = () => charts.forEach(each => each.draw());
drawAll();
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', drawAll);
addEventListener('resize', () => charts.forEach(each => each.fit()));
