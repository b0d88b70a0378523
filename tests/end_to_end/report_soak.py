"""The page of `teson report` in a headless Chromium, and the checkpoint before a spike."""

import functools
import http.server
import json
import os
import re
import shlex
import shutil
import subprocess
import threading
import urllib.parse

import launching
import s3
from harness import TESON, Skip, main

# Asks the page itself, once it has been drawn: what each plot holds, and what the browser has loaded beside it.
PROBE = """<script>
addEventListener('load', () => {
  const out = {
    curves: uPlot.sync('steps').plots.map(plot => [plot.data[0].length, plot.data[0].at(-1)]),
    failures: runs.flatMap(run => run.time.failures.map(failure => failure.step)),
    marks: document.querySelectorAll('.bar .bad').length,
    colours: uPlot.sync('steps').plots.map(plot => plot.series.slice(1).map(line => line.stroke())),
    titles: [...document.querySelectorAll('.head h2')].map(title => title.textContent),
    figures: Object.fromEntries([...document.querySelectorAll('.figures div')].map(each => [each.lastChild.textContent, each.firstChild.textContent])),
    rows: [...document.querySelectorAll('tr')].map(row => [...row.children].map(cell => cell.textContent)),
    commands: [...document.querySelectorAll('#spikes code')].map(code => code.textContent),
    live: document.getElementById('live')?.textContent,
    loaded: performance.getEntriesByType('resource').map(entry => entry.name),
  };
  document.body.append(Object.assign(document.createElement('pre'), {id: 'probe', textContent: encodeURIComponent(JSON.stringify(out))}));
});
</script></body>"""


class Quiet(http.server.SimpleHTTPRequestHandler):
    asked = []

    def log_message(self, format, *arguments):
        self.asked.append(self.path)


def look_at(case, run, page=None):
    browser = shutil.which("chromium") or shutil.which("google-chrome")
    if not browser:
        raise Skip("no chromium")
    subprocess.run([TESON, "report", run.folder, "-o", case.folder / "page.html"], check=True)
    page = page or (case.folder / "page.html").read_text()
    (case.folder / "page.html").write_text(page.replace("</body>", PROBE))

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(Quiet, directory=case.folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    flags = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
             "--disable-component-update", "--disable-sync", f"--user-data-dir={case.folder / 'browser'}"]
    flags += ["--no-sandbox"] * (os.geteuid() == 0)
    done = subprocess.run([browser, *flags, "--virtual-time-budget=5000", "--dump-dom",
                           f"http://127.0.0.1:{server.server_port}/page.html"], capture_output=True, text=True, timeout=120, check=True)
    server.shutdown()
    return json.loads(urllib.parse.unquote(done.stdout.split('<pre id="probe">')[1].split("</pre>")[0]))


def kept(run):
    return sorted(int(path.name[-6:]) for path in run.folder.glob("checkpoints/inc-*"))


def the_page_draws_curves_and_failures_and_asks_for_nothing(case):
    run = case.train(sets=["train.steps=60"], inject=["kill:replica=1,step=20", "kill:replica=0,step=40"])
    seen = look_at(case, run)
    assert seen["curves"] == [[60, 60]] * 4, seen
    assert seen["failures"] == [line["step"] for line in run.lines("events.jsonl") if line["kind"] == "failure"], seen
    assert len(seen["failures"]) == seen["marks"] == 2, seen
    # A browser asks every server for an icon.
    assert seen["loaded"] == [] and set(Quiet.asked) <= {"/page.html", "/favicon.ico"}, (seen, Quiet.asked)


def the_page_has_the_terminals_figures_and_terms(case):
    run = case.train(sets=["train.evaluate_batches=2"], inject=["kill:replica=1,step=20", "kill:replica=0,step=70"])
    seen = look_at(case, run)
    table = [re.split(r"\s{2,}", line.strip()) for line in run.text().splitlines()]
    printed = {row[0]: row[1] for row in table if len(row) == 2}
    for name in ("steps", "tokens", "tokens a second"):
        assert seen["figures"][name] == printed[name], (name, seen["figures"], printed)
    assert printed["loss"].endswith(" to " + seen["figures"]["loss"]), (seen["figures"], printed)
    assert printed["validation loss"] == seen["figures"]["validation loss"] + " after step 100"
    assert seen["figures"]["time"] in printed["time"], (seen["figures"], printed)
    phases = [row[-4:] for row in table if row[0] in ("#", "1", "2", "p50", "max")]
    assert len(phases) == 5 and all(row in [each[-4:] for each in seen["rows"]] for row in phases), (phases, seen["rows"])
    assert len(set(seen["colours"][0])) == 2, seen["colours"]
    assert seen["commands"] == [] and kept(run) == [75, 100], (seen["commands"], kept(run))


def a_scripts_spike_is_marked_and_its_checkpoint_outlives_a_kill_and_a_resume(case):
    name, script = "it's <b>$HOME", [launching.SCRIPTS / "spiking.py"]
    sets = ["checkpoint.every=10", "checkpoint.keep=1"]
    run = launching.launch(case, name, script, replicas=2, sets=[*sets, "train.steps=70"], inject=["kill:replica=0,step=47"])
    assert kept(run) == [40, 70], kept(run)
    run = launching.launch(case, name, script, sets=[*sets, "train.steps=200"])
    assert kept(run) == [40, 199], kept(run)
    seen = look_at(case, run)
    assert [shlex.split(each) for each in seen["commands"]] == [["teson", "replay", str(run.folder), "--step", "45"]], seen["commands"]


def a_routers_metrics_have_titles_and_the_loads_share_a_chart(case):
    run = case.train(sets=["train.steps=12"])
    router = {"router_aux_loss": 1.5, "expert_load_max": 2, "expert_load_min": 0}
    lines = [json.dumps(line | router) + "\n" for line in run.lines("metrics.jsonl")]
    (run.folder / "metrics.jsonl").write_text("".join(lines))
    seen = look_at(case, run)
    assert seen["titles"][4:] == ["Router auxiliary loss", "Expert load"], seen["titles"]
    assert seen["curves"] == [[12, 12]] * 6 and len(set(seen["colours"][5])) == 2, seen


def a_bucket_keeps_the_checkpoint_before_a_spike_for_a_run_that_has_nothing_else(case):
    sets = ["checkpoint.every=5", "checkpoint.keep=1", f"checkpoint.dir={s3.URL}", "optimizer.decay_steps=20"]
    with s3.serve(case.folder) as store:
        first = case.train(sets=[*sets, "train.steps=25"], inject=["nan:replica=1,step=8"], env=store.environment)
        assert store.steps() == [5, 25], store.steps()
        shutil.rmtree(first.folder)
        case.train("elsewhere", sets=[*sets, "train.steps=40"], env=store.environment)
        assert store.steps() == [5, 40], store.steps()


if __name__ == "__main__":
    main(the_page_draws_curves_and_failures_and_asks_for_nothing, the_page_has_the_terminals_figures_and_terms,
         a_scripts_spike_is_marked_and_its_checkpoint_outlives_a_kill_and_a_resume,
         a_routers_metrics_have_titles_and_the_loads_share_a_chart,
         a_bucket_keeps_the_checkpoint_before_a_spike_for_a_run_that_has_nothing_else)
