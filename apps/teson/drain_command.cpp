#include <memory>

#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/resize.h"

namespace teson::apps {

void add_drain(CLI::App& app, int& status) {
  using enum cluster::SizeRequest::What;
  auto arguments = std::make_shared<ResizeArguments>();
  arguments->request.what = drain;
  auto* command = app.add_subcommand(
      "drain", "Move a running job's replicas off a host at a step boundary, and stop using it");
  add_resize_options(*command, *arguments);
  command->add_option("host", arguments->request.host, "Host name, as teson ps lists it")
      ->required();
  command->add_flag_callback(
      "--undo", [arguments] { arguments->request.what = undrain; },
      "Let the job use the host again");
  command->callback([arguments, &status] { status = resize(*arguments); });
}

}  // namespace teson::apps
