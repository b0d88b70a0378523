#!/bin/sh
# run.sh LIGHTHOUSE LOGS: unmodified torchft clients, of the release and of a nightly, against our lighthouse.
#   LIGHTHOUSE  a program started as "LIGHTHOUSE lighthouse --bind ADDR --min-replicas N ..." that prints its http:// address
#   LOGS        the folder for the logs
#   TORCHFT_OWN_TESTS=1  runs the tests that torchft brings, too: minutes, and sensitive to a loaded machine
# One line a check. Exit status: 0 all passed, 1 some failed, 77 skipped because there is no Python with torchft.
set -u
here=$(cd "$(dirname "$0")" && pwd)
if [ $# -lt 2 ]; then
  sed -n '2,6s/^# //p' "$0" >&2
  exit 2
fi
lighthouse=$(realpath "$1") logs=$2 venv=$here/../../build/torchft-venv
if [ ! -e "$venv/complete" ]; then
  echo "skipped: no Python with torchft; \`tools/setup --torchft\` makes one, or says why not"
  exit 77
fi
mkdir -p "$logs" || exit 2

failed=0
# NAME MODULE_PATH
check() {
  name=$1
  run="env PYTHONPATH=$2 TESON_LIGHTHOUSE=$lighthouse RUST_LOG=error $venv/bin/python"
  for program in check_clients check_training; do
    timeout 300 $run "$here/$program.py" 2>"$logs/$name.$program.log" | sed "s/^\([a-zA-Z]*\) /\1 $name: /"
    [ "$(tail -n 1 "$logs/$name.$program.log")" = "all passed" ] || { echo "FAILED $name: $program, see $logs/$name.$program.log"; failed=1; }
  done
  [ "${TORCHFT_OWN_TESTS:-0}" = 1 ] || return
  # The tests that torchft brings, which start a lighthouse by its own class: lighthouse_class.py puts ours in its place.
  # Without test_ddp_skip_init_sync: its threads draw inputs and initial weights from one generator at the same time, so its groups may start apart.
  if timeout 600 $run -m pytest -q -p lighthouse_class -p no:cacheprovider --timeout 120 --timeout-method thread -k 'not test_ddp_skip_init_sync' --pyargs \
    torchft.lighthouse_test torchft.coordination_test torchft.manager_integ_test >"$logs/$name.own_tests.log" 2>&1; then
    echo "ok $name: torchft's own tests: $(tail -n 1 "$logs/$name.own_tests.log" | tr -d =), $(grep '^lighthouses of ours' "$logs/$name.own_tests.log")"
  else
    echo "FAILED $name: torchft's own tests, see $logs/$name.own_tests.log"
    failed=1
  fi
}

check release "$here"
check nightly "$here:$venv/nightly"
exit $failed
