#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/device_self_check.h"

namespace teson::apps {

void add_devices(CLI::App& app, int& status) {
  auto* command = app.add_subcommand("devices", "List this host's GPUs, driver and libtorch build");
  const auto* test = command->add_flag("--test")->description(
      "Check gradients, determinism, collectives and recovery on this host's GPUs");
  command->callback([test, &status] {
    status = status_of(*test ? check_devices() : fail(exec_worker({"devices"})));
  });
}

}  // namespace teson::apps
