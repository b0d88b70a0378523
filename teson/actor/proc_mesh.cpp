#include "teson/actor/proc_mesh.h"

#include <utility>

#include "teson/actor/internal/mesh_state.h"
#include "teson/actor/internal/remote_proc.h"

namespace teson::actor {

ProcMesh::ProcMesh(std::shared_ptr<detail::MeshState> state) : state_(std::move(state)) {}
ProcMesh::ProcMesh(ProcMesh&&) noexcept = default;
ProcMesh& ProcMesh::operator=(ProcMesh&& other) noexcept {
  if (this != &other) {
    if (state_) state_->stop();
    state_ = std::move(other.state_);
  }
  return *this;
}
ProcMesh::~ProcMesh() {
  if (state_) state_->stop();
}

const Shape& ProcMesh::shape() const {
  return state_->shape();
}
pid_t ProcMesh::pid(std::size_t rank) const {
  const auto proc = state_->proc(rank);
  return proc ? proc->pid() : 0;
}
std::uint64_t ProcMesh::proc(std::size_t rank) const {
  const auto proc = state_->proc(rank);
  return proc ? proc->id() : 0;
}
std::string ProcMesh::host(std::size_t rank) const {
  const auto proc = state_->proc(rank);
  return proc ? proc->host() : "";
}
std::uint64_t ProcMesh::incarnation(std::size_t rank) const {
  return state_->incarnation(rank);
}
std::optional<ProcExit> ProcMesh::exit_of(std::size_t rank) const {
  const auto proc = state_->proc(rank);
  return proc ? proc->exit() : std::nullopt;
}
Result<void> ProcMesh::wait_attached(Instant deadline, std::size_t count) const {
  return state_->wait_attached(deadline, count);
}
void ProcMesh::on_failure(std::function<void(const ProcExit&)> handler) {
  state_->on_failure(std::move(handler));
}
void ProcMesh::supervise(Supervision supervision) {
  state_->supervise(std::move(supervision));
}
Result<void> ProcMesh::kill(std::size_t rank, int signal) {
  const auto proc = state_->proc(rank);
  return proc ? proc->signal(signal) : Failure(state_->vacant_error(rank));
}
Result<void> ProcMesh::replace(std::size_t rank, std::size_t count) {
  return state_->replace(rank, count);
}
Result<void> ProcMesh::move(std::size_t rank, std::size_t count) {
  return state_->move(rank, count);
}
bool ProcMesh::can_move(std::size_t rank, std::size_t count) const {
  return state_->can_move(rank, count);
}
void ProcMesh::vacate(std::size_t rank, std::size_t count) {
  state_->vacate(rank, count);
}
void ProcMesh::set_ranks_per_host(std::size_t ranks) {
  state_->set_room(ranks);
}
std::size_t ProcMesh::free_places() const {
  return state_->free_places();
}
void ProcMesh::keep_standbys(const StandbyOptions& options) {
  state_->keep_standbys(options);
}
void ProcMesh::kill_left(std::size_t rank, std::size_t count) {
  state_->kill_left(rank, count);
}
void ProcMesh::stop() {
  state_->stop();
}

detail::Targets ProcMesh::spawn(detail::SpawnRequest request, std::string arguments) const {
  return state_->spawn(std::move(request), std::move(arguments));
}

}  // namespace teson::actor
