#include "teson/torchrun/options.h"

#include <algorithm>
#include <limits>

#include <fmt/format.h>
#include <regex.h>

#include "teson/base/check.h"
#include "teson/base/enum_value.h"
#include "teson/base/parse_number.h"

namespace teson::torchrun {
namespace {

constexpr auto streams = "[0-3]|[0-9]+:[0-3](,[0-9]+:[0-3])*";
constexpr auto which_streams = "0 to 3, or a list such as 0:1,1:3";

}  // namespace

std::span<const Option> options() {
  constexpr auto any = ".*";
  constexpr auto number = "[0-9]{1,9}";
  // clang-format off
  static constexpr Option table[] = {
      {"nnodes", "", "[1-9][0-9]{0,3}(:[1-9][0-9]{0,3})?", "a number of nodes, or MIN:MAX",
       "Nodes to train on, or MIN:MAX; further ones are spares. Default: 1, or all of --hosts"},
      {"replicas", "", "[1-9][0-9]{0,3}", "a number of groups",
       "Run a torchft script as so many groups of --nnodes, of which only a failed one restarts"},
      {"audit-groups", "on", "on|off", "on or off",
       "With --replicas, compare the groups' weights after each commit. off is for an algorithm "
       "whose groups differ even then"},
      {"nproc-per-node", "1", "[1-9][0-9]{0,3}|gpu|xpu|cpu|auto",
       "a positive number, gpu, xpu, cpu or auto", "Ranks on each node"},
      {"max-restarts", "100", number, "a number", "Restarts after failures"},
      {"resume", "", any, "",
       "Arguments to add once the script has saved. A pattern in braces stands for the newest "
       "complete checkpoint, and after # for its number: --resume='--load {out/step_*}'"},
      {"resume-check", "stop", "stop|warn|off", "stop, warn or off",
       "After a wrong resume: stop, or warn. off puts no hooks into the script"},
      {"check", "", nullptr, "",
       "Restart once, just after the first checkpoint, and train on only if nothing differs"},
      {"hang-timeout", "auto", "auto|[0-9]{1,9}", "seconds, or auto",
       "Restart after so many seconds without a step or a collective; the first start counts only "
       "while it is idle. auto ends only a deadlock within a step, in a job that is known to "
       "resume. 0 leaves all to the script's own timeout"},
      {"same-run", "", nullptr, "",
       "Continue the earlier run of this command, whatever has changed since"},
      {"protect-files", "auto", "auto|always", "auto or always",
       "auto protects checkpoints only in ways that the script cannot notice. always also uses "
       "hidden folders on their file system, if the run folder is on another one"},
      {"snapshots", "auto", "auto|off|[0-9]{1,9}", "seconds, auto or off",
       "Seconds between hidden saves of a Trainer or torchtitan, or between the saves that "
       "teson.should_save() asks for. auto follows their stall and the failure rate"},
      {"module", "", nullptr, "", "SCRIPT is a module, as with python -m"},
      {"no-python", "", nullptr, "", "SCRIPT is a program"},
      {"run-path", "", nullptr, "", "Run SCRIPT with runpy.run_path"},
      {"rank-variables", "torchrun", "torchrun|deepspeed|none", "torchrun, deepspeed or none",
       "Which launcher's variables the ranks get, such as RANK and LOCAL_RANK; none sets no such "
       "variables"},
      {"role", "default", any, "", "ROLE_NAME, and the prefix of --tee"},
      {"log-dir", "", any, "", "Folder for --redirects and --tee; default: the run's logs/"},
      {"redirects", "0", streams, which_streams, "Send stdout (1), stderr (2) or both (3) to files"},
      {"tee", "0", streams, which_streams, "The same, and also to the console"},
      {"log-line-prefix-template", "", any, "", "The prefix of --tee, as in torchrun"},
      {"local-ranks-filter", "", "[0-9]+(,[0-9]+)*", "a list such as 0,1",
       "Show only the output of these local ranks"},
      {"shutdown-timeout", "30", number, "seconds",
       "Seconds from a forwarded signal to SIGKILL. With the default, ranks that are idle for 5 s "
       "after a failure are killed sooner"},
      {"standalone", "", nullptr, "", "Ignore the rendezvous options"},
      {"rdzv-backend", "static", "static|c10d", "static or c10d (etcd is not supported)",
       "With a launcher on each node, the controller is on --node-rank 0 (static), or on the "
       "endpoint's host (c10d)"},
      {"rdzv-endpoint", "", any, "", "HOST:PORT at which the nodes' launchers meet"},
      {"rdzv-id", "none", any, "", "TORCHELASTIC_RUN_ID"},
      {"node-rank", "", number, "a number",
       "This node's rank, with either --rdzv-backend. Default: the order of the hosts' names"},
      {"master-addr", "", any, "", "The host of the endpoint; on one node, MASTER_ADDR"},
      {"master-port", "", "[0-9]{1,5}", "a port", "Its port; on one node, MASTER_PORT"},
      {"signals-to-handle", "", any, "", ""},
      {"rdzv-conf", "", any, "", ""},
      {"local-addr", "", any, "", ""},
      {"monitor-interval", "", any, "", ""},
      {"start-method", "", any, "", ""},
      {"exit-barrier-timeout", "", any, "", ""},
  };
  // clang-format on
  return table;
}

Result<void> Option::check(const std::string& value) const {
  if (pattern == nullptr) return {};
  regex_t compiled;
  const int error = ::regcomp(&compiled, fmt::format("^({})$", pattern).c_str(), REG_EXTENDED);
  TESON_CHECK(error == 0);
  const bool matches = ::regexec(&compiled, value.c_str(), 0, nullptr, 0) == 0;
  ::regfree(&compiled);
  if (matches) return {};
  return fail(ErrorKind::invalid,
              fmt::format("--{}: expected {}, found '{}'", name, expected, value));
}

std::string option(const job::Config& config, std::string_view name) {
  const std::string prefix = fmt::format("{}=", name);
  for (const std::string& given : config.script.options)
    if (given.starts_with(prefix)) return given.substr(prefix.size());
  const auto all = options();
  const auto found = std::ranges::find(all, name, &Option::name);
  TESON_CHECK(found != all.end());
  return found->fallback;
}

Settings Settings::of(const job::Config& config) {
  const std::string snapshots = option(config, "snapshots");
  Settings settings{
      .uses_torchft = torchrun::uses_torchft(config),
      .audits_groups = option(config, "audit-groups") != "off",
      .restarts_max = parse_number<int>(option(config, "max-restarts")).value_or(0),
      .has_own_restarts_max = option(config, "max-restarts") != option({}, "max-restarts"),
      .resume = option(config, "resume"),
      .resume_check = enum_value<ResumeCheckMode>(option(config, "resume-check"))
                          .value_or(ResumeCheckMode::stop),
      .checks_restart = option(config, "check") == "1",
      .is_same_run = option(config, "same-run") == "1",
      .has_own_shutdown_timeout =
          option(config, "shutdown-timeout") != option({}, "shutdown-timeout"),
      .snapshot_seconds = parse_number<double>(snapshots)};
  if (snapshots == "off") settings.snapshot_seconds = std::numeric_limits<double>::infinity();
  // A group of torchft waits for the others within its step, so it has no automatic limit.
  const auto hang_seconds = parse_number<int>(option(config, "hang-timeout"));
  if (hang_seconds || settings.uses_torchft)
    settings.hang_timeout = std::chrono::seconds(hang_seconds.value_or(0));
  return settings;
}

}  // namespace teson::torchrun
