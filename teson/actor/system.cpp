#include "teson/actor/system.h"

#include <string>
#include <utility>

#include <fmt/format.h>
#include <unistd.h>

#include "teson/actor/internal/admin.h"
#include "teson/actor/internal/inspect_json.h"
#include "teson/actor/internal/mesh_state.h"
#include "teson/actor/internal/runtime.h"
#include "teson/actor/internal/trace.h"
#include "teson/base/append.h"
#include "teson/base/check.h"
#include "teson/base/host_name.h"
#include "teson/base/log.h"
#include "teson/base/world.h"

namespace teson::actor {

namespace detail {

Runtime::Runtime(SystemOptions system_options)
    : options(std::move(system_options)),
      host_name(teson::host_name()),
      launcher(options.launcher ? options.launcher : system_launcher()),
      node(0, {}, 1, options.mailbox,
           {.actor_failed =
                [this](const ActorFailure& failure) {
                  supervision.post([this, failure] {
                    if (options.on_actor_failure) return options.on_actor_failure(failure);
                    unhandled(fmt::format("actor '{}' of {} has ended: {}", failure.name,
                                          failure.where, failure.error.describe()));
                  });
                },
            .undelivered =
                [this](const UndeliveredCast& lost) {
                  supervision.post([this, lost] {
                    if (options.on_undelivered) return options.on_undelivered(lost);
                    log_undelivered(lost);
                  });
                },
            .stop_asked = {}}) {}

void Runtime::unhandled(const std::string& chain) const {
  if (options.on_unhandled) return options.on_unhandled(chain);
  log_error("actor", "nobody has dealt with this failure, so this process ends: {}", chain);
  // At once: what could still be done belongs to on_unhandled. The children end with it.
  exit_at_once(unhandled_exit_code);
}

}  // namespace detail

System::System(SystemOptions options)
    : runtime_(std::make_unique<detail::Runtime>(std::move(options))) {}

System::~System() {
  admin_.reset();
  TESON_CHECK(runtime_->meshes.load() == 0 && "a ProcMesh must go before its System");
  runtime_->links.close();
  runtime_->hosts.close();
  runtime_->node.close();
  runtime_->supervision.stop();
  runtime_->loop.stop();
}

net::Loop& System::loop() {
  return runtime_->loop;
}
detail::Node& System::node() {
  return runtime_->node;
}
Duration System::call_deadline() const {
  return runtime_->options.call_deadline;
}

Result<std::string> System::trace(Duration length) {
  TESON_TRY(const auto procs, detail::take_trace(*runtime_, length, -1));
  return detail::chrome_trace(procs);
}

Result<void> System::serve_admin(const net::Address& address, AdminHandler handler) {
  admin_.reset();
  const auto answer = [this](const detail::AdminRequest& request,
                             int cancel_fd) -> Result<std::string> {
    if (request.what == detail::AdminRequest::What::ps) return to_json(inspect());
    TESON_TRY(const auto procs, detail::take_trace(*runtime_, request.length, cancel_fd));
    return detail::chrome_trace(procs);
  };
  TESON_TRY(admin_, detail::AdminServer::listen(address, answer, std::move(handler)));
  return {};
}

Host this_host(System& system) {
  return {system, nullptr};
}

Result<net::Address> System::listen(const ListenOptions& options) {
  return runtime_->links.listen(
      options, [this, joined = options.on_joined](std::unique_ptr<net::Channel> channel,
                                                  detail::LinkHello hello) {
        const auto link = runtime_->hosts.add(std::move(channel), std::move(hello));
        if (!link) return;
        if (!joined) return runtime_->hosts.use(*link);
        runtime_->supervision.post([host = Host(*this, link), joined] { joined(host); });
      });
}

Result<HostMesh> System::wait_hosts(std::size_t count, Instant deadline) {
  TESON_TRY(auto links, runtime_->hosts.wait(count, deadline));
  links.resize(count);
  return HostMesh(*this, std::move(links), Shape{{"host", count}});
}

bool System::avoid_host(const std::string& name) {
  return runtime_->hosts.avoid(name);
}

void System::readmit_host(const std::string& name) {
  runtime_->hosts.readmit(name);
}

void System::cordon_host(const std::string& name, bool is_cordoned) {
  runtime_->hosts.cordon(name, is_cordoned);
}

std::vector<std::string> System::host_names() const {
  std::vector<std::string> names;
  for (const auto& link : runtime_->hosts.all())
    if (link->is_usable()) names.push_back(link->name());
  return names;
}

std::string Host::name() const {
  return link_ ? link_->name() : system_->runtime_->host_name;
}

void Host::use() const {
  system_->runtime_->hosts.use(*link_);
}

bool Host::is_gone() const {
  return link_->gone().has_value();
}

std::pair<std::uint64_t, std::uint64_t> Host::spawn(detail::SpawnRequest request,
                                                    std::string arguments) const {
  return link_->spawn(std::move(request), std::move(arguments));
}

Result<ProcMesh> Host::spawn_procs(const Shape& shape, ProcOptions options) {
  detail::Placement placement;
  if (link_) placement.hosts.push_back(link_);
  return detail::MeshState::make(*system_->runtime_, shape, std::move(options),
                                 std::move(placement));
}

HostMesh HostMesh::of(const std::vector<Host>& hosts, const Shape& shape) {
  TESON_CHECK(hosts.size() == shape.ranks(), hosts.size(), shape.ranks());
  HostMesh mesh(*hosts.at(0).system_, {}, shape);
  for (const Host& host : hosts)
    mesh.hosts_.push_back(host.link_);
  return mesh;
}

Host HostMesh::host(std::size_t rank) const {
  return {*system_, hosts_.at(rank)};
}

Result<ProcMesh> HostMesh::spawn_procs(const Shape& per_host, ProcOptions options) const {
  Shape shape = shape_;
  append(shape.dimensions, per_host.dimensions);
  return detail::MeshState::make(*system_->runtime_, shape, std::move(options), {.hosts = hosts_});
}

Result<ProcMesh> HostMesh::spread_procs(const Shape& shape, ProcOptions options) const {
  TESON_TRY_VOID(shape.validate());
  detail::Placement placement{.hosts = hosts_, .keeps_room = true};
  const std::size_t rows = shape.dimensions.front().size;
  if (options.ranks_together == 0 || shape.ranks() / rows % options.ranks_together != 0)
    return fail(ErrorKind::invalid, "ranks_together must divide the ranks of a row");
  placement.together = rows >= size() ? shape.ranks() / rows : options.ranks_together;
  return detail::MeshState::make(*system_->runtime_, shape, std::move(options),
                                 std::move(placement));
}

}  // namespace teson::actor
