#include "teson/controller/control/mesh_workers.h"

#include <cstdlib>
#include <utility>

#include "teson/actor/log_relay.h"
#include "teson/base/parse_number.h"
#include "teson/base/world.h"
#include "teson/controller/recovery_policy.h"
#include "teson/controller/timeouts.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/model_kind.h"

namespace teson::controller {
namespace {

// What a step frees the next one takes again: glibc keeps it, in huge pages, where it would give it
// back to the kernel and have it zeroed anew.
constexpr const char* keep_memory =
    "glibc.malloc.hugetlb=1:glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=1099511627776";
constexpr Duration stack_deadline = std::chrono::seconds(15);

// Their imports would compete with a starting worker's, and a short run has no use for them.
Result<std::optional<Duration>> standby_delay(const job::Config& config) {
  const std::string given = hosts::variable("TESON_STANDBY_SECONDS");
  if (given == "off" || !job::is_script(config) || !recovery_policy(config).owns_ranks ||
      !config.cluster.fault_tolerance || World::current() != nullptr)
    return std::nullopt;
  if (given.empty()) return std::chrono::minutes(1);
  if (const auto seconds = parse_number<std::uint32_t>(given))
    return std::chrono::seconds(*seconds);
  return fail(ErrorKind::invalid,
              "TESON_STANDBY_SECONDS: expected a whole number or 'off', found '" + given + "'");
}

}  // namespace

Result<void> MeshWorkers::open_hosts(const std::set<std::string>& excluded, Hosts::Events events) {
  TESON_TRY(hosts_, Hosts::open(*system_, wanted_, folder_, config_, excluded, std::move(events)));
  order_.controller = hosts_->address().to_string();
  return {};
}

Result<void> MeshWorkers::spawn(std::optional<actor::HostMesh>& hosts, int replicas,
                                std::size_t slots_max) {
  TESON_TRY(standby_delay_, standby_delay(config_));
  if (standby_delay_) standby_settings_ = job::python_settings(config_);
  const bool is_profiled = order_.profile.has_value();
  TESON_TRY(hosts::WorkerProgram worker, wanted_.container
                                             ? hosts::contained_worker_program(config_, is_profiled)
                                             : hosts::worker_program(config_, is_profiled));
  const bool is_tuned = recovery_policy(config_).owns_ranks;
  if (is_tuned && config_.train.device == job::DeviceKind::cuda)
    worker.environment.merge(
        hosts::nccl_environment(hosts_ ? &hosts_->address() : nullptr, wanted_.interface));
  worker.environment.merge(hosts::named_variables(wanted_.variables));
  if (is_tuned && std::getenv("GLIBC_TUNABLES") == nullptr)
    worker.environment.emplace("GLIBC_TUNABLES", keep_memory);
  if (job::is_script(config_)) worker.environment[actor::relay_log_request] = "1";
  actor::ProcOptions options;
  options.name = "workers";
  options.heartbeat = Timeouts(config_).worker_ping();
  options.attach_deadline = Timeouts(config_).attach();
  options.program = worker.program;
  options.arguments = [worker](const actor::ProcPlace&) { return worker.arguments; };
  options.log_file = [this](const actor::ProcPlace& place) {
    return folder_.paths().worker_log(static_cast<int>(place.rank));
  };
  options.environment = [worker](const actor::ProcPlace& place) {
    std::map<std::string, std::string> environment = worker.environment;
    environment["TESON_WORKER_RANK"] = std::to_string(place.rank);
    return environment;
  };
  options.rows_max = slots_max;
  options.ranks_together = static_cast<std::size_t>(config_.cluster.tensor_parallel);
  actor::Shape shape{{"replica", static_cast<std::size_t>(replicas)}, {"shard", shards_}};
  if (is_elastic_) {  // only a mesh's first dimension can grow
    shape = actor::Shape{{"shard", shards_}};
    options.rows_max = static_cast<std::size_t>(wanted_.count);
  }
  TESON_TRY(mesh_, hosts ? hosts->spread_procs(shape, std::move(options))
                         : actor::this_host(*system_).spawn_procs(shape, std::move(options)));
  control_ = mesh_->spawn<job::WorkerControl>("control");
  return {};
}

void MeshWorkers::set_nodes(std::size_t nodes) {
  if (mesh_ && nodes < shards_) mesh_->vacate(nodes, shards_ - nodes);
  shards_ = nodes;
  is_elastic_ = true;
}

void MeshWorkers::keep_standbys(int replica) {
  if (!standby_delay_ || !respawning_.empty()) return;
  if (!standbys_due_) standbys_due_ = now() + *standby_delay_;
  if (replica != newest_replacement_ && now() < *standbys_due_) return;
  newest_replacement_.reset();
  standbys_due_.reset();
  mesh_->keep_standbys({shards_, standby_settings_, folder_.paths().logs() / "standbys.log"});
}

void MeshWorkers::close() {
  if (mesh_) mesh_->stop();
  for (auto& [replica, thread] : respawning_)
    thread.join();
  mesh_.reset();
}

StackSurvey::Calls MeshWorkers::ask_for_stacks() {
  StackSurvey::Calls calls;
  if (!mesh_ || World::current() != nullptr) return calls;  // simulated workers take no signals
  if (!stacks_) stacks_ = mesh_->spawn<job::Diagnostics>("stacks").within(stack_deadline);
  for (int each = 0; std::cmp_less(each, mesh_->size()); ++each)
    if (!mesh_->host(each).empty())
      calls.emplace(each, stacks_->at(each).call_one<&job::Diagnostics::stacks>());
  return calls;
}

// On a thread, so that a machine that does not answer holds up nothing else.
void MeshWorkers::respawn(int replica, bool moves) {
  standbys_due_.reset();
  newest_replacement_ = replica;
  respawning_[replica] = Thread("teson-start", [=, this] {
    const auto result =
        moves ? mesh_->move(rank(replica), shards_) : mesh_->replace(rank(replica), shards_);
    queue_.post([=, this] {
      respawning_.extract(replica).mapped().join();
      on_respawned_(replica, result);
    });
  });
}

void MeshWorkers::start(int replica, std::uint64_t instance, bool others_train) {
  job::WorkerOrder order = order_;
  order.run_dir = folder_.paths().dir.string();
  if (!hosts_) order.socket_folder = folder_.socket_folder().string();
  order.replica = replica;
  order.instance = instance;
  order.others_train = others_train;
  // If a worker has ended already, its exit says why and what follows.
  for (order.shard = 0; std::cmp_less(order.shard, shards_); ++order.shard)
    (void)control_->at(rank(replica, order.shard)).cast<&job::WorkerControl::start>(order);
}

void MeshWorkers::meet(std::optional<int> replica, const std::vector<job::GroupPlace>& places) {
  if (!replica) return (void)control_->cast<&job::WorkerControl::meet>(places);
  for (std::size_t each = rank(*replica); each < rank(*replica + 1); ++each)
    (void)control_->at(each).cast<&job::WorkerControl::meet>(places);
}

}  // namespace teson::controller
