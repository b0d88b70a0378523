#include <memory>

#include <CLI/CLI.hpp>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "apps/teson/resize.h"

namespace teson::apps {

void add_scale(CLI::App& app, int& status) {
  auto arguments = std::make_shared<ResizeArguments>();
  arguments->request.what = cluster::SizeRequest::What::scale;
  auto* command = app.add_subcommand(
      "scale",
      "Change a running job's number of replicas, without a restart or a different result");
  add_resize_options(*command, *arguments);
  command
      ->add_option("--replicas", arguments->request.replicas,
                   "The new number of replicas, which a resumed job keeps")
      ->check(number_from(1, 4096))
      ->required();
  command->callback([arguments, &status] { status = resize(*arguments); });
}

}  // namespace teson::apps
