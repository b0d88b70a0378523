// The C interface for starting and stopping things. Requests and answers are JSON.

#include <cmath>
#include <csignal>
#include <cstdlib>
#include <map>
#include <string>
#include <string_view>

#include <boost/algorithm/hex.hpp>
#include <nlohmann/json.hpp>
#include <sys/prctl.h>
#include <unistd.h>

#include "python/actors/binding.h"
#include "python/actors/owner.h"
#include "teson/actor/descendants.h"
#include "teson/base/enum_value.h"
#include "teson/base/json.h"
#include "teson/base/log.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/controller/storage/rewind.h"
#include "teson/controller/telemetry/event_file.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/net/loop.h"

namespace teson::python {
namespace {

using Json = nlohmann::ordered_json;

/// Only the main process has one. It is never destroyed, like `actors`.
Owner* main_owner = nullptr;

/// Returns false if another program has the folder.
Result<Json> start_owner(const Json& request) {
  const auto failed = [](std::uint64_t proc, std::uint64_t actor, const std::string& report) {
    call_python(callbacks.failed, proc, actor, report.c_str());
  };
  auto opened = Owner::open(request.at("folder").get<std::string>(), request.at("script"),
                            request.at("secret"), from_seconds(request.at("heartbeat")), failed);
  if (!opened && opened.error().kind == ErrorKind::overloaded) return Json(false);
  if (!opened) return Failure(std::move(opened).error());
  main_owner = opened->release();
  actors = new actor::DynamicActors(main_owner->system(), request.at("secret"));
  return Json(true);
}

// When a proc dies, its parent kills the proc's process group and its other descendants. When the
// parent dies first, the proc must do that itself.
void kill_own_group(int) {
  actor::kill_descendants(::getpid());
  ::kill(0, SIGKILL);
}

Result<std::filesystem::path> socket_folder() {
  static job::OwnedSocketFolder folder;
  TESON_TRY(const auto base, job::socket_base({}));
  job::remove_stale_socket_folders(base);
  TESON_TRY(folder, job::make_socket_folder(base));
  return folder.sockets();
}

Result<Json> attach(const Json& request) {
  TESON_TRY(auto attached, actor::DynamicActors::attach({.mailbox = mailbox_limits},
                                                        {request.at("secret"), socket_folder}));
  actors = attached.release();
  actor::mark_descendants();
  std::signal(SIGRTMAX, kill_own_group);
  ::prctl(PR_SET_PDEATHSIG, SIGRTMAX);
  return Json(actors->self());
}

/// Returns when the owner asks this proc to end.
Result<Json> serve(const Json&) {
  actors->proc().start();
  if (actors->proc().wait() == actor::StopReason::parent_gone) kill_own_group(0);
  return Json();
}

Result<Json> host_actor(const Json& request) {
  const std::uint64_t actor = request.at("actor");
  actors->host(actor, request.at("name"), request.at("class_name"), request.at("endpoints"),
               python_handler(actor));
  return Json();
}

/// Returns whether the actor has ended in time.
Result<Json> stop_actor(const Json& request) {
  return Json(actors->stop(request.at("actor"), from_seconds(request.at("seconds"))).has_value());
}

hosts::HostsWanted hosts_wanted(const Json& request) {
  const hosts::HostsWanted usual;
  return {
      .count = request.value("nodes", 0),
      .spares = request.value("spares", 0),
      .names = request.value("names", std::vector<std::string>()),
      .listen = request.value("listen", ""),
      .encrypt = request.value("encrypt", false),
      .health = enum_value<hosts::HealthMode>(request.value("health", "")).value_or(usual.health),
      .gpus_per_node = request.value("gpus_per_node", 0),
      .interface = request.value("interface", ""),
      .container = {request.value("container", "")},
      .deep_check = {request.value("deep_check", ""),
                     request.value("deep_check_timeout", usual.deep_check.timeout_s)}};
}

SparePolicy spare_policy(const Json& request) {
  const SparePolicy usual;
  return {.timeout_s = request.value("spare_timeout", usual.timeout_s),
          .may_share = request.value("may_share", usual.may_share)};
}

/// Of the options of `teson run` that Python reads itself.
Result<Json> default_options(const Json&) {
  return Json{{"heartbeat", to_seconds(actor::default_heartbeat)},
              {"spare_timeout", SparePolicy().timeout_s}};
}

Result<Json> launch(const Json& request) {
  TESON_TRY(const auto launched,
            main_owner->launch(hosts_wanted(request), spare_policy(request),
                               request.at("programs").get<std::string>(), request.at("python")));
  return Json::array({launched.count, launched.address});
}

Result<Json> attach_allocation(const Json& request) {
  Owner::Allocation allocation{.folder = request.at("folder"),
                               .hosts = hosts_wanted(request),
                               .policy = spare_policy(request),
                               .is_local = request.at("is_local"),
                               .scheduler = hosts::find_launcher(request.value("scheduler", ""))};
  allocation.policy.advice = "request a job with more spares";
  for (const auto& [name, value] : request.at("variables").items())
    allocation.variables[name] =
        value.is_null() ? std::nullopt : std::optional(value.get<std::string>());
  TESON_TRY(const auto address, main_owner->attach(std::move(allocation), request.at("python")));
  return Json(address);
}

Result<Json> detach_allocation(const Json& request) {
  main_owner->detach(request.at("folder"));
  return Json();
}

Result<Json> hosts_joined(const Json& request) {
  TESON_TRY(const auto pool, main_owner->pool(request.at("pool")));
  TESON_TRY(const bool joined, pool->is_complete());
  return Json(joined);
}

Result<Json> present_ranks(const Json& request) {
  TESON_TRY(const auto pool, main_owner->pool(request.at("pool")));
  return Json(pool->present_ranks());
}

Result<Json> lend_spare(const Json& request) {
  const auto pool = main_owner->pool(request.at("pool"));  // It may have been given up.
  const auto index = pool ? (*pool)->lend_spare() : std::nullopt;
  return index ? Json(*index) : Json();
}

Result<Json> take_back_spare(const Json& request) {
  if (const auto pool = main_owner->pool(request.at("pool")))
    (*pool)->take_back(request.at("index"));
  return Json();
}

Result<Json> adopt_run(const Json& request) {
  TESON_TRY(const auto output,
            main_owner->adopt_run(request.at("name"), request.at("run").get<std::string>(),
                                  request.at("beside")));
  return Json::array({output.number, output.spool.string()});
}

Result<Json> end_output(const Json& request) {
  main_owner->end_output(request.at("number"));
  return Json();
}

Result<Json> derive_secret(const Json& request) {
  return Json(actors->derive_secret(request.at("purpose").get<std::string>()));
}

/// Returns the records of a TensorBoard event file in hexadecimal digits. The beginning of a file
/// makes TensorBoard drop what it has read of an earlier one.
Result<Json> encode_events(const Json& request) {
  std::string records;
  if (request.at("begins_file"))
    records = controller::first_record(wall_ns()) + controller::start_record(wall_ns(), 0);
  for (const Json& line : request.at("lines")) {
    std::vector<controller::Scalar> scalars;
    for (const auto& [name, value] : line.at("metrics").get_ref<const Json::object_t&>())
      scalars.push_back({name, value.is_null() ? std::nan("") : value.get<double>()});
    const auto time = static_cast<std::int64_t>(line.at("time").get<double>() * 1e9);
    records += controller::scalar_record(time, line.at("step"), scalars);
  }
  return Json(boost::algorithm::hex(records));
}

Result<Json> keep_checkpoint(const Json& request) {
  TESON_TRY_VOID(controller::keep_checkpoint(request.at("checkpoint").get<std::string>(),
                                             request.at("folder").get<std::string>()));
  return Json();
}

Result<Json> record_rewind(const Json& request) {
  const job::RunPaths paths{request.at("run").get<std::string>()};
  TESON_TRY_VOID(controller::record_rewind(paths, request.at("step"), request.at("changes")));
  return Json();
}

Result<Json> spawn_procs(const Json& request) {
  Owner::Procs wanted{.name = request.at("name"),
                      .pool = request.at("pool"),
                      .beside = request.at("beside"),
                      .command = request.at("command"),
                      .environments = request.at("environments"),
                      .may_share = request.at("may_share")};
  for (const auto& [name, size] : request.at("per_host").items())
    wanted.per_host.dimensions.push_back({name, size});
  if (const Json& hosts = request.at("hosts"); !hosts.is_null()) {
    wanted.hosts = actor::RegionLayout{.offset = hosts.at(0)};
    for (const Json& dimension : hosts.at(1))
      wanted.hosts->dimensions.push_back({dimension.at(0), dimension.at(1), dimension.at(2)});
  }
  TESON_TRY(const auto procs, main_owner->spawn(wanted));
  return Json(procs);
}

Result<Json> stop_procs(const Json& request) {
  main_owner->stop(request.at("procs"));
  return Json();
}

Result<Json> close_owner(const Json& request) {
  main_owner->close(from_seconds(request.at("seconds")));
  // An agent may still connect, and the I/O thread would use OpenSSL while exit() frees its state.
  // The newest exit handler runs first.
  std::atexit([] { main_owner->system().loop().stop(); });
  return Json();
}

Result<Json> perform(std::string_view operation, const char* request) try {
  static const std::map<std::string_view, Result<Json> (*)(const Json&)> operations{
      {"start_owner", start_owner},
      {"attach", attach},
      {"default_options", default_options},
      {"encode_events", encode_events},
      {"keep_checkpoint", keep_checkpoint},
      {"record_rewind", record_rewind},
      {"serve", serve},
      {"host_actor", host_actor},
      {"stop_actor", stop_actor},
      {"launch", launch},
      {"hosts_joined", hosts_joined},
      {"spawn_procs", spawn_procs},
      {"stop_procs", stop_procs},
      {"close_owner", close_owner},
      {"attach_allocation", attach_allocation},
      {"detach_allocation", detach_allocation},
      {"present_ranks", present_ranks},
      {"lend_spare", lend_spare},
      {"take_back_spare", take_back_spare},
      {"adopt_run", adopt_run},
      {"end_output", end_output},
      {"derive_secret", derive_secret}};
  return operations.at(operation)(Json::parse(request));
} catch (const std::exception& error) {
  return fail(ErrorKind::failed, error.what());
}

}  // namespace

TESON_EXPORT void teson_actor_init(decltype(Callbacks::handle) handle,
                                   decltype(Callbacks::destroy) destroy,
                                   decltype(Callbacks::failed) failed) {
  log_start("teson", LogLevel::warning);
  callbacks = {handle, destroy, failed};
}

/// Returns {"value": …} or {"error": …}, which is valid until this thread asks again.
TESON_EXPORT const char* teson_actor_control(const char* operation, const char* request) {
  thread_local std::string answer;
  const auto result = perform(operation, request);
  answer = dump_json(result ? Json{{"value", *result}} : Json{{"error", result.error().message}});
  return answer.c_str();
}

}  // namespace teson::python
