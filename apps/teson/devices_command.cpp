#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"

namespace teson::apps {

void add_devices(CLI::App& app, int& status) {
  auto* command = app.add_subcommand("devices", "List this host's GPUs, driver and libtorch build");
  command->callback([&status] { status = report(exec_worker({"devices"})); });
}

}  // namespace teson::apps
