// `teson scale` and `teson drain`.

#include <chrono>
#include <string>
#include <thread>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/counted.h"
#include "teson/console/output.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/controller/admin/size_request.h"

namespace teson::apps {
namespace {

// The memory check may export and trace a large model.
constexpr Duration resize_answer_wait = std::chrono::minutes(15);
constexpr Duration resize_poll_interval = std::chrono::milliseconds(200);

struct ResizeArguments {
  std::string run;
  controller::SizeRequest request;
  bool no_wait = false;
  bool json = false;
};

Result<controller::JobSize> ask_size(const std::string& run,
                                     const controller::SizeRequest& request) {
  return controller::ask_admin(run, to_json(request), resize_answer_wait)
      .and_then(controller::parse_size_response);
}

std::string size_text(const controller::JobSize& size) {
  std::string text =
      fmt::format("{} wanted: {} training", counted(size.replicas, "replica"), size.training);
  if (size.starting > 0) text += fmt::format(", {} starting", size.starting);
  if (size.leaving > 0) text += fmt::format(", {} leaving", size.leaving);
  if (size.waiting > 0) text += fmt::format(", {} waiting for a host", size.waiting);
  if (!size.drained.empty()) text += fmt::format("; drained: {}", fmt::join(size.drained, ", "));
  return text + "\n";
}

// Sends the request, waits until no replica is starting or leaving, and prints the job's size.
Result<void> change_size(ResizeArguments arguments) {
  TESON_TRY(arguments.run, controller::training_run(arguments.run));
  auto first = ask_size(arguments.run, arguments.request);
  if (!first && first.error().kind == ErrorKind::disconnected) {
    return fail(ErrorKind::invalid,
                "no job is running in '{}' on this host. If it has not ended, run this command "
                "on the host of its controller, once it has started its workers",
                arguments.run);
  }
  TESON_TRY(controller::JobSize size, std::move(first));
  const int wanted = size.replicas;
  const bool drains = arguments.request.what == controller::SizeRequest::What::drain;
  const std::size_t drained = drains ? size.drained.size() : 0;
  for (std::string told; !arguments.no_wait && size.starting + size.leaving > 0;) {
    if (size_text(size) != told && !arguments.json) console::tell(told = size_text(size));
    std::this_thread::sleep_for(resize_poll_interval);
    TESON_TRY(size, ask_size(arguments.run, {}));
  }
  fmt::print("{}", arguments.json ? *controller::size_response(size) + "\n" : size_text(size));
  if (size.drained.size() < drained) {
    return fail(ErrorKind::failed,
                "the drain was cancelled: a successor could not start, or it was undone. The job's "
                "output says which");
  }
  if (size.replicas == wanted) return {};
  return fail(ErrorKind::failed,
              "the job's size became {} instead of {}: a new replica could not start, or "
              "it was scaled again. The job's output says which",
              size.replicas, wanted);
}

void add_resize_options(CLI::App& command, ResizeArguments& arguments) {
  command.add_option("run", arguments.run, "Run directory")->required();
  command.add_flag("--no-wait", arguments.no_wait, "Return once the job has accepted the change");
  command.add_flag("--json", arguments.json, "Print one line of JSON (docs/formats/admin.md)");
}

}  // namespace

void add_scale(Commands& commands) {
  auto [command, arguments] = commands.add(
      "scale", "Change a running job's number of replicas, without a restart or a different result",
      change_size);
  arguments->request.what = controller::SizeRequest::What::scale;
  add_resize_options(*command, *arguments);
  command
      ->add_option("--replicas", arguments->request.replicas,
                   "The new number of replicas, which a resumed job keeps")
      ->check(number_from(1, 4096))
      ->required();
}

void add_drain(Commands& commands) {
  auto [command, arguments] = commands.add(
      "drain", "Move a running job's replicas off a host at a step boundary, and stop using it",
      change_size);
  using enum controller::SizeRequest::What;
  arguments->request.what = drain;
  add_resize_options(*command, *arguments);
  command->add_option("host", arguments->request.host, "Host name, as teson ps lists it")
      ->required();
  command->add_flag_callback(
      "--undo", [&request = arguments->request] { request.what = undrain; },
      "Let the job use the host again");
}

}  // namespace teson::apps
