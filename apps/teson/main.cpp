#include <csignal>
#include <exception>
#include <iostream>
#include <sstream>
#include <string>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "apps/teson/commands.h"
#include "teson/base/contains.h"
#include "teson/base/init_process.h"
#include "teson/base/log.h"
#include "teson/console/nearest.h"
#include "teson/console/output.h"
#include "teson/console/python_caller.h"
#include "teson/console/terminal_text.h"
#include "teson/hosts/limits.h"

namespace {

using namespace teson;

// CLI11 only says that a word was not expected.
bool is_unknown_command(const CLI::App& app, int argc, char** argv) {
  std::string word;
  for (int i = 1; i < argc && word.empty(); ++i) {
    if (argv[i][0] != '-') word = argv[i];
  }
  std::vector<std::string> names;
  for (const CLI::App* command : app.get_subcommands({})) {
    if (word.empty() || word == command->get_name()) return false;
    if (!command->get_group().empty()) names.push_back(command->get_name());
  }
  const std::string near = console::nearest(word, names);
  apps::report({ErrorKind::invalid,
                fmt::format("there is no command '{}'; {}", console::printable(word),
                            near.empty() ? fmt::format("expected one of {}", fmt::join(names, ", "))
                                         : "the nearest is " + near)});
  return true;
}

// Each heading of --help, with its options. A space ends every name. The rest stay under "Options".
constexpr std::pair<const char*, const char*> headings[] = {
    {"Restarts",
     "--max-restarts --resume --resume-check --check --hang-timeout --protect-files --snapshots "},
    {"The run",
     "--run-dir --steps --stop-at --time --start-anew --same-run --start-from --rewind "
     "--accept-changes --set --env "},
    {"Nodes",
     "--nnodes --nproc-per-node --nodes --min-nodes --gpus-per-node --spares --hosts --listen "
     "--interface --sbatch --container --from-here --encrypt --health --dry-run "
     "--deep-check --deep-check-timeout --spare-timeout --without-spare --heartbeat "},
    {"A launcher on each node",
     "--standalone --rdzv-backend --rdzv-endpoint --rdzv-id --node-rank --master-addr "
     "--master-port --rdzv-conf --local-addr "},
    {"Kubernetes",
     "--on --image --claim --no-claim --limits --gpu-resource --toleration --node-selector "
     "--volume --secret "
     "--group --print "},
    {"Output and monitoring",
     "--role --log-dir --redirects --tee --local-ranks-filter --on-event --prometheus "},
};

// Groups the options of the commands that have many, and ends each --help with an example.
void complete_help(CLI::App& app) {
  for (const char* name : {"torchrun", "launch", "train", "run"}) {
    for (CLI::Option* option : app.get_subcommand(name)->get_options()) {
      if (option->get_group().empty()) continue;  // It is hidden.
      for (const auto& [heading, options] : headings)
        if (contains(options, option->get_name() + " ")) option->group(heading);
    }
  }
  for (const std::string example : {
           "torchrun --nproc-per-node 8 --resume='--load {out/step_*}' train.py --lr 1e-4",
           "launch --replicas 2 train.py --output_dir out",
           "train job.toml --steps 1000 --set cluster.replicas=2",
           "init job.toml --from HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl",
           "generate runs/job --prompt 'Once upon a time'",
           "export runs/job my-model --type bf16",
           "graph job.toml",
           "plan job.toml --set cluster.shards=2",
           "prepare job.toml --show 3",
           "config --explain cluster.shards",
           "run --hosts n1,n2,n3 --spares 1 rl.py",
           "lighthouse --bind 127.0.0.1:29510 --min-replicas 2",
           "health --gpus 8 --test",
           "devices --test",
           "doctor /shared/runs",
           "ps runs/job --watch",
           "stacks runs/job",
           "profile runs/job",
           "save runs/job before-decay",
           "scale runs/job --replicas 4",
           "drain runs/job n2",
           "logs runs/job --rank 0 --follow",
           "trace runs/job --seconds 5 -o trace.json",
           "report runs/a runs/b -o both.html",
           "replay runs/job --step 58",
           "diff runs/a runs/b",
           "simulate --hosts 2048 --failures 0.0158 --days 54",
       })
    app.get_subcommand(example.substr(0, example.find(' ')))
        ->footer("Example:\n  teson " + example);
}

void add_commands(apps::Commands& commands) {
  CLI::App& app = commands.app;
  // A command inherits the group, its heading in --help.
  app.group("Training");
  apps::add_torchrun(commands);
  apps::add_launch(commands);
  apps::add_train(commands);
  app.group("Around teson train");
  apps::add_init(commands);
  apps::add_generate(commands);
  apps::add_graph(commands);
  apps::add_plan(commands);
  apps::add_prepare(commands);
  apps::add_config(commands);
  app.group("Hosts and actors");
  apps::add_run(commands);
  apps::add_lighthouse(commands);
  apps::add_host(commands);
  apps::add_health(commands);
  apps::add_devices(commands);
  apps::add_doctor(commands);
  app.group("Operating a run");
  apps::add_ps(commands);
  apps::add_stacks(commands);
  apps::add_profile(commands);
  apps::add_save(commands);
  apps::add_export(commands);
  apps::add_scale(commands);
  apps::add_drain(commands);
  apps::add_logs(commands);
  apps::add_trace(commands);
  apps::add_report(commands);
  apps::add_replay(commands);
  apps::add_diff(commands);
  apps::add_simulate(commands);
  apps::add_worker(commands);
}

int run(int argc, char** argv) {
  std::signal(SIGPIPE, SIG_IGN);
  std::signal(SIGXFSZ, SIG_IGN);  // a file above `ulimit -f` is an error of its write
  std::signal(SIGCHLD, SIG_DFL);  // whoever started us may have ignored it
  hosts::raise_limits();
  CLI::App app{
      "Fault-tolerant, deterministic training of large language models.\n"
      "Exit status: 0 success, 1 failure, 2 usage error, 130 interrupted (1 under teson torchrun).",
      "teson"};
  app.set_version_flag("--version", teson::apps::version_text);
  app.require_subcommand(1);
  bool verbose = false;
  app.add_flag("-v,--verbose", verbose,
               "Verbose logging: to stderr, and for a run's processes to its logs/ directory");
  app.parse_complete_callback(
      [&] { log_start("teson", verbose ? LogLevel::info : LogLevel::warning); });

  apps::Commands commands{app};
  add_commands(commands);
  complete_help(app);
  if (is_unknown_command(app, argc, argv)) return apps::ExitStatus::user_error;
  try {
    std::vector<std::string> words(argv + 1, argv + argc);
    if (const auto read = apps::normalize_torchrun_words(app, words); !read)
      return apps::report(read.error());
    app.parse(std::vector(words.rbegin(), words.rend()));
  } catch (const CLI::ParseError& error) {
    std::ostringstream mistake;
    if (app.exit(error, std::cout, mistake) == 0) return apps::ExitStatus::done;
    console::tell(mistake.str());
    console::leave_for_caller(error.what());
    return apps::ExitStatus::user_error;
  } catch (const std::exception& error) {
    // Standard output that is closed or full; no memory, or no thread.
    return apps::report({ErrorKind::failed, error.what() + hosts::memory_limit_advice()});
  }
  return commands.status;
}

}  // namespace

int main(int argc, char** argv) {
  if (const auto status = serve_as_init()) return *status;
  const int status = run(argc, argv);
  const auto written = console::finish_output();
  if (written || status != apps::ExitStatus::done) return status;
  return apps::report(written.error());
}
