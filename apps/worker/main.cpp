#include <charconv>
#include <csignal>
#include <cstdio>
#include <cstdlib>
#include <string_view>

#include <sys/prctl.h>
#include <unistd.h>

#include "apps/worker/admission.h"
#include "apps/worker/captured_llama.h"
#include "apps/worker/check_exported.h"
#include "apps/worker/device_checks.h"
#include "apps/worker/dry_run.h"
#include "apps/worker/exit_status.h"
#include "apps/worker/generate.h"
#include "apps/worker/graph.h"
#include "teson/engine/exported/exported_engine.h"
#include "teson/engine/llama_engine.h"
#include "teson/job/run_signals.h"
#include "teson/worker/rank.h"

namespace {

// Loading libtorch takes a second in which the parent may die. Before any initializer of a library
// runs, the kernel is asked to end this process with it; actor::Proc::attach says more of this.
// From then on the run's signals can be left to it.
void follow_parent(int, char**, char** environment) {
  for (; *environment != nullptr; ++environment) {
    std::string_view text = *environment;
    if (!text.starts_with("TESON_PROC=")) continue;
    text.remove_prefix(text.find('=') + 1);
    // parent:signal:ticket
    int numbers[2] = {};
    for (int& number : numbers) {
      const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
      if (error != std::errc() || end == text.data() + text.size() || *end != ':') return;
      text.remove_prefix(static_cast<std::size_t>(end - text.data()) + 1);
    }
    ::prctl(PR_SET_PDEATHSIG, numbers[1]);
    if (::getppid() != numbers[0]) ::_exit(1);
    teson::job::leave_signals_to_controller();
  }
}

[[gnu::section(".preinit_array"), gnu::used]] void (*const kFollowParent)(int, char**,
                                                                          char**) = follow_parent;

teson::Result<std::unique_ptr<teson::train::Engine>> make_engine(const teson::job::Config& config,
                                                                 std::size_t vocabulary) {
  if (teson::job::is_python_model(config)) return teson::engine::exported_engine(config);
  return teson::engine::llama_engine(teson::apps::with_training_context(config), vocabulary);
}

// libtorch's destructors take 0.2 s, for which the caller of a short command would wait.
int exit_at_once(int status) {
#ifndef __SANITIZE_ADDRESS__  // It looks for leaks at exit.
  std::fflush(nullptr);
  std::_Exit(status);
#endif
  return status;
}

}  // namespace

int main(int argc, char** argv) {
  std::signal(SIGPIPE, SIG_IGN);
  std::signal(SIGXFSZ, SIG_IGN);  // a file above `ulimit -f` is an error of its write
  std::signal(SIGCHLD, SIG_DFL);  // whoever started us may have ignored it
  const std::string_view verb = argc > 1 ? argv[1] : "";
  const auto arguments = std::vector<std::string>(argv + std::min(argc, 2), argv + argc);
  if (verb == "rank") return teson::worker::run_rank(make_engine);
  if (verb == "check-exported" && (argc == 4 || argc == 5))
    return exit_at_once(
        teson::apps::run_check_exported(argv[2], argv[3], argc == 5 ? argv[4] : ""));
  if (verb == "generate") return exit_at_once(teson::apps::run_generate(arguments));
  if (verb == "graph") return teson::apps::run_graph(arguments);
  if (verb == "dry-run" && (argc == 3 || argc == 4))
    return exit_at_once(
        teson::apps::exit_status(teson::apps::print_dry_run(argv[2], argc == 4 ? argv[3] : "")));
  if (verb == "operators") return teson::apps::exit_status(teson::apps::print_operators());
  if (verb == "check-gradients") return teson::apps::run_gradient_checks();
  if (verb == "check-collectives") return teson::apps::run_collective_checks(arguments);
  if (verb == "admission" && argc == 3) return teson::apps::run_admission(argv[2]);
  if (verb == "open-nccl") return teson::apps::run_open_nccl();
  if (verb == "devices") return teson::apps::run_devices();
  std::fputs("teson-worker is started by teson (try `teson --help`).\n", stderr);
  return 2;
}
