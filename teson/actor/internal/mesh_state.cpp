#include "teson/actor/internal/mesh_state.h"

#include <algorithm>
#include <csignal>
#include <span>
#include <utility>

#include <fmt/format.h>

#include "teson/actor/internal/behaviour.h"
#include "teson/base/check.h"
#include "teson/base/clock.h"

namespace teson::actor::detail {

namespace {

/// How long an owner may take to name a handler before a failure counts as unhandled.
constexpr Duration handler_wait = std::chrono::seconds(1);

Shape with_rows(Shape shape, std::uint64_t rows) {
  if (!shape.dimensions.empty())
    shape.dimensions.front().size = std::max(shape.dimensions.front().size, rows);
  return shape;
}

}  // namespace

MeshState::MeshState(Runtime& runtime, Shape shape, ProcOptions options, Placement placement)
    : runtime_(runtime),
      first_ranks_(shape.ranks()),
      shape_(with_rows(std::move(shape), options.rows_max)),
      options_(std::move(options)),
      placement_(std::move(placement)),
      procs_(shape_.ranks()) {
  ++runtime_.meshes;
  if (!placement_.keeps_room || placement_.hosts.empty()) return;
  const std::size_t parts = first_ranks_ / placement_.together, hosts = placement_.hosts.size();
  room_ = (parts + hosts - 1) / hosts * placement_.together;
}

MeshState::~MeshState() {
  TESON_CHECK(stopped_);
}

Result<ProcMesh> MeshState::make(Runtime& runtime, const Shape& shape, ProcOptions options,
                                 Placement placement) {
  TESON_TRY_VOID(shape.validate());
  TESON_TRY_VOID(with_rows(shape, options.rows_max).validate());
  auto state =
      std::make_shared<MeshState>(runtime, shape, std::move(options), std::move(placement));
  runtime.mesh_list.add(state);
  // From here on the mesh ends what was started.
  ProcMesh mesh(state);
  TESON_TRY_VOID(state->start_all());
  return mesh;
}

Result<void> MeshState::check_runs() const {
  std::lock_guard lock(mutex_);
  if (!stopped_) return {};
  return fail(ErrorKind::aborted, fmt::format("mesh '{}' has been stopped", options_.name));
}

std::optional<MeshState::Members> MeshState::members() const {
  std::lock_guard lock(mutex_);
  if (stopped_) return std::nullopt;
  Members members{options_.name, shape_, procs_};
  std::erase(members.procs, nullptr);
  if (options_.rows_max > 0 && !members.procs.empty() && !shape_.dimensions.empty())
    members.shape.dimensions.front().size =
        shape_.coordinates(members.procs.back()->place().rank).front() + 1;
  return members;
}

MeshState::Load MeshState::load() const {
  Load load;
  std::lock_guard lock(mutex_);
  for (const auto* const procs : {&procs_, &left_}) {
    for (const auto& proc : *procs)
      if (proc && !proc->exit()) ++load[proc->host_link().get()];
  }
  return load;
}

std::size_t MeshState::free_places() const {
  if (!placement_.keeps_room) return 0;
  Load taken = load();
  const std::size_t room = room_;
  std::size_t places = 0;
  for (const auto& host : runtime_.hosts.all()) {
    if (runtime_.hosts.takes_procs(*host) && runtime_.hosts.times_avoided(*host) == 0)
      places += room - std::min(room, taken[host.get()]);
  }
  return places;
}

void MeshState::keep_standbys(const StandbyOptions& wanted) {
  if (!check_runs()) return;
  ChildSpec spec = RemoteProc::spec(options_, {});
  spec.environment["TESON_STANDBY"] = wanted.settings;
  spec.log_file = wanted.log_file;
  if (placement_.hosts.empty())
    return runtime_.starter.run([&] { runtime_.standbys.keep(spec, wanted.count); });
  Load taken = load();
  for (const auto& host : runtime_.hosts.all()) {
    const bool is_spare = placement_.keeps_room && taken[host.get()] == 0;
    if (runtime_.hosts.takes_procs(*host))
      host->keep_standbys(spec,
                          is_spare ? room_.load() : std::min(wanted.count, taken[host.get()]));
  }
}

Result<std::vector<std::shared_ptr<HostLink>>> MeshState::places_for(std::size_t first,
                                                                     std::size_t count,
                                                                     Where where) const {
  std::vector<std::shared_ptr<HostLink>> places(count);
  if (placement_.hosts.empty()) {
    if (where == Where::best) return places;
    return fail(ErrorKind::disconnected, "there is no other host");
  }
  Load load = this->load();
  for (std::size_t i = 0; i < count;) {
    const std::size_t part =
        std::min(count - i, placement_.together - (first + i) % placement_.together);
    const auto host = host_for(first + i, part, load, where);
    if (!host) return fail(in_rank(host.error(), first + i));
    std::ranges::fill(std::span(places).subspan(i, part), *host);
    load[host->get()] += part;
    i += part;
  }
  return places;
}

Error MeshState::in_rank(const Error& error, std::size_t rank) const {
  return error.in(fmt::format("rank {} of mesh '{}'", rank, options_.name));
}

Result<std::shared_ptr<HostLink>> MeshState::host_for(std::size_t rank, std::size_t count,
                                                      Load& load, Where where) const {
  std::vector<std::shared_ptr<HostLink>> hosts;
  for (const auto& host : placement_.hosts)
    hosts.push_back(runtime_.hosts.latest(host));
  const std::size_t parts = first_ranks_ / placement_.together;
  // Ranks that were vacant at the start have no host of their own.
  const auto own =
      rank < first_ranks_ ? hosts[rank / placement_.together * hosts.size() / parts] : nullptr;
  const auto why = own ? own->gone() : std::nullopt;
  const bool may_stay = where == Where::best && own && !why && !runtime_.hosts.is_cordoned(*own);
  if (may_stay && !placement_.keeps_room) return own;
  const auto has_room = [&](const HostLink* host) { return load[host] + count <= room_; };
  if (placement_.keeps_room) {
    if (may_stay && has_room(own.get()) && runtime_.hosts.times_avoided(*own) == 0) return own;
    hosts = runtime_.hosts.all();
  }
  const auto moved = where == Where::elsewhere ? proc(rank) : nullptr;
  const HostLink* const left = moved ? moved->host_link().get() : nullptr;
  std::shared_ptr<HostLink> best;
  std::pair<int, std::int64_t> least;
  for (const auto& host : hosts) {
    const auto ranks = static_cast<std::int64_t>(load[host.get()]);
    const int avoided = runtime_.hosts.times_avoided(*host);
    if (!runtime_.hosts.takes_procs(*host) || !has_room(host.get())) continue;
    if (left && (host.get() == left || avoided > 0)) continue;
    // Filling hosts up keeps the ranks of a row on few of them.
    const std::pair cost(avoided, placement_.keeps_room ? -ranks : ranks);
    if (best && cost >= least) continue;
    best = host;
    least = cost;
  }
  if (!best && why) return Failure(*why);
  if (!best) return fail(ErrorKind::disconnected, "no host has room");
  return best;
}

Result<void> MeshState::start_all() {
  for (std::size_t rank = 0; rank < first_ranks_; ++rank) {
    TESON_TRY(const auto places, places_for(rank, 1, Where::best));
    TESON_TRY(auto proc, start(rank, 0, places.front())());
    std::lock_guard lock(mutex_);
    procs_[rank] = std::move(proc);
  }
  return {};
}

MeshState::Finish MeshState::start(std::size_t rank, std::uint64_t incarnation,
                                   const std::shared_ptr<HostLink>& host) {
  Welcome welcome{.wire = wire_hash(),
                  .proc = runtime_.next_proc++,
                  .rank = rank,
                  .incarnation = incarnation,
                  .dimensions = shape_.dimensions,
                  .mesh = options_.name,
                  .orphan_grace_ns = static_cast<std::uint64_t>(options_.orphan_grace.count()),
                  .heartbeat_ns = static_cast<std::uint64_t>(options_.heartbeat.count())};
  auto proc = std::make_shared<RemoteProc>(runtime_, options_, ProcPlace{rank, incarnation},
                                           std::move(welcome));
  const std::weak_ptr<MeshState> weak = weak_from_this();
  RemoteProc::Hooks hooks{.changed =
                              [weak] {
                                if (const auto self = weak.lock()) self->wake();
                              },
                          .ended =
                              [weak](const ProcExit& exit) {
                                if (const auto self = weak.lock()) self->ended(exit);
                              }};
  const auto answer = host ? proc->start_on(host, hooks) : nullptr;
  return [=, this]() -> Result<std::shared_ptr<RemoteProc>> {
    const auto started = answer ? answer() : proc->start_child(hooks);
    if (!started) return fail(in_rank(started.error(), rank));
    return proc;
  };
}

void MeshState::wake() const {
  std::lock_guard lock(mutex_);
  changed_.notify_all();
}

void MeshState::ended(const ProcExit& exit) {
  std::lock_guard lock(mutex_);
  changed_.notify_all();
  if (exit.expected) return;
  if (on_failure_) {
    tell(exit);
  } else {
    untold_.push_back(exit);
    later_locked(shape_.ranks(), handler_wait, [weak = weak_from_this()] {
      if (const auto self = weak.lock()) self->give_up_untold();
    });
  }
}

void MeshState::give_up_untold() {
  std::string chain;
  {
    std::lock_guard lock(mutex_);
    for (const auto& exit : untold_)
      chain += (chain.empty() ? "" : "\n") + exit.describe(options_.name);
    untold_.clear();
  }
  if (!chain.empty()) runtime_.unhandled(chain);
}

void MeshState::tell(const ProcExit& exit) {
  runtime_.supervision.post([weak = weak_from_this(), exit] {
    const auto self = weak.lock();
    if (!self) return;
    std::function<void(const ProcExit&)> handler;
    {
      std::lock_guard lock(self->mutex_);
      handler = self->on_failure_;
    }
    if (!handler) return;
    // An owner that cannot handle a failure fails itself, with the whole chain as its last words.
    const auto handled = guarded([&] { handler(exit); });
    if (!handled) {
      self->runtime_.unhandled(
          exit.describe(self->options_.name) +
          "\nand the handler of this failure failed: " + handled.error().describe());
    }
  });
}

void MeshState::on_failure(std::function<void(const ProcExit&)> handler, bool restarts) {
  std::lock_guard lock(mutex_);
  on_failure_ = std::move(handler);
  restarts_ = restarts;
  if (!on_failure_) return;
  for (const auto& exit : untold_)
    tell(exit);
  untold_.clear();
}

std::shared_ptr<RemoteProc> MeshState::proc(std::size_t rank) const {
  std::lock_guard lock(mutex_);
  TESON_CHECK(rank < procs_.size(), rank, procs_.size());
  return procs_[rank];
}

std::uint64_t MeshState::incarnation(std::size_t rank) const {
  std::lock_guard lock(mutex_);
  TESON_CHECK(rank < procs_.size(), rank, procs_.size());
  if (procs_[rank]) return procs_[rank]->place().incarnation;
  const auto last = vacated_.find(rank);
  return last != vacated_.end() ? last->second->place().incarnation : 0;
}

Error MeshState::vacant_error(std::size_t rank) const {
  return in_rank({ErrorKind::disconnected, "it is vacant"}, rank);
}

void MeshState::vacate(std::size_t rank, std::size_t count) {
  std::lock_guard lock(mutex_);
  TESON_CHECK(rank + count <= procs_.size(), rank, count, procs_.size());
  for (std::size_t i = rank; i < rank + count && !stopped_; ++i) {
    if (!procs_[i]) continue;
    if (!procs_[i]->exit()) procs_[i]->end_now();
    vacated_[i] = std::move(procs_[i]);
  }
  changed_.notify_all();
}

void MeshState::send_recipe(RemoteProc& proc, const Recipe& recipe) {
  SpawnRequest request = recipe.request;
  request.arguments = std::as_bytes(std::span(recipe.arguments));
  // A process that is gone gets it when it is replaced.
  (void)proc.send(Kind::spawn, net::Payload(net::encode(request)));
}

Targets MeshState::spawn(SpawnRequest request, std::string arguments) {
  std::lock_guard lock(mutex_);
  Targets targets{.mesh = shared_from_this(), .region = Region(shape_)};
  if (stopped_) return targets;
  targets.actor = request.actor = runtime_.node.next_actor_id();
  targets.deadline = runtime_.options.call_deadline;
  recipes_.push_back({std::move(request), std::move(arguments)});
  // Under the lock, so that nobody can call the actor before it was asked for.
  for (const auto& proc : procs_)
    if (proc) send_recipe(*proc, recipes_.back());
  return targets;
}

Result<void> MeshState::wait_attached(Instant deadline, std::size_t count) const {
  std::unique_lock lock(mutex_);
  std::size_t filled = 0;
  std::size_t wanted = 0;
  std::optional<Error> first_gone;
  std::size_t attached = 0;
  std::size_t lost = 0;
  const bool is_decided = changed_.wait_until(lock, deadline, [&] {
    attached = lost = 0;
    first_gone.reset();
    filled = procs_.size() - static_cast<std::size_t>(std::ranges::count(procs_, nullptr));
    wanted = std::min(count, filled);
    for (const auto& proc : procs_) {
      if (!proc) continue;
      auto gone = proc->gone();
      if (!gone) {
        attached += proc->attached() ? 1 : 0;
      } else if (!restarts_) {
        ++lost;
        if (!first_gone) first_gone = std::move(gone);
      }
    }
    return attached >= wanted || filled - lost < wanted;
  });
  if (attached >= wanted) return {};
  if (is_decided) return Failure(*first_gone);
  return fail(
      ErrorKind::timed_out,
      fmt::format("mesh '{}': {} of {} processes have attached; the others are slow to start or do "
                  "not call Proc::attach",
                  options_.name, attached, filled));
}

Result<void> MeshState::replace(std::size_t rank, std::size_t count) {
  std::lock_guard one_at_a_time(replace_mutex_);
  TESON_TRY_VOID(check_runs());
  std::vector<std::shared_ptr<RemoteProc>> old;
  std::vector<std::uint64_t> incarnations(count);
  for (std::size_t i = 0; i < count; ++i) {
    auto last = proc(rank + i);
    std::lock_guard lock(mutex_);
    if (!last && vacated_.contains(rank + i)) last = vacated_.at(rank + i);
    if (!last) continue;
    incarnations[i] = last->place().incarnation + 1;
    old.push_back(std::move(last));
  }
  end_all(old);
  TESON_TRY(const auto places, places_for(rank, count, Where::best));
  // All agents are asked before any is awaited, so that a thousand hosts take as long as one.
  std::vector<Finish> starts(count);
  for (std::size_t i = 0; i < count; ++i)
    starts[i] = start(rank + i, incarnations[i], places[i]);
  Result<void> outcome;
  for (std::size_t i = 0; i < count; ++i) {
    const auto started = starts[i]();
    if (started) put(rank + i, *started);
    if (outcome && !started) outcome = Failure(started.error());
  }
  return outcome;
}

Result<void> MeshState::move(std::size_t rank, std::size_t count) {
  std::lock_guard one_at_a_time(replace_mutex_);
  TESON_TRY_VOID(check_runs());
  for (std::size_t i = rank; i < rank + count; ++i)
    if (!proc(i)) return Failure(vacant_error(i));
  forget_left();
  TESON_TRY(const auto places, places_for(rank, count, Where::elsewhere));
  std::vector<std::shared_ptr<RemoteProc>> fresh;
  for (std::size_t i = 0; i < count; ++i) {
    auto started = start(rank + i, incarnation(rank + i) + 1, places[i])();
    if (!started) {
      end_all(fresh);
      return Failure(std::move(started).error());
    }
    fresh.push_back(std::move(*started));
  }
  for (std::size_t i = 0; i < count; ++i) {
    auto old = put(rank + i, std::move(fresh[i]));
    std::lock_guard lock(mutex_);
    if (old) left_.push_back(std::move(old));
  }
  return {};
}

bool MeshState::can_move(std::size_t rank, std::size_t count) const {
  return places_for(rank, count, Where::elsewhere).has_value();
}

void MeshState::kill_left(std::size_t rank, std::size_t count) {
  std::lock_guard lock(mutex_);
  for (const auto& proc : left_) {
    const std::size_t its = proc->place().rank;
    // One that has ended needs no signal.
    if (its >= rank && its < rank + count) (void)proc->signal(SIGKILL);
  }
}

void MeshState::forget_left() {
  std::vector<std::shared_ptr<RemoteProc>> ended;
  {
    std::lock_guard lock(mutex_);
    std::erase_if(left_, [&](const auto& proc) {
      if (!proc->exit()) return false;
      ended.push_back(proc);
      return true;
    });
  }
  for (const auto& proc : ended)
    proc->release();
}

std::shared_ptr<RemoteProc> MeshState::put(std::size_t rank, std::shared_ptr<RemoteProc> proc) {
  std::lock_guard lock(mutex_);
  procs_[rank].swap(proc);
  vacated_.erase(rank);
  changed_.notify_all();  // it may have attached before
  for (const auto& recipe : recipes_)
    send_recipe(*procs_[rank], recipe);
  return proc;
}

void MeshState::end_all(const std::vector<std::shared_ptr<RemoteProc>>& procs) {
  const auto has_ended = [](const auto& each) { return each->exit().has_value(); };
  {
    std::unique_lock lock(mutex_);
    for (const auto& each : procs)
      if (!has_ended(each)) each->end_now();
    changed_.wait(lock, [&] { return std::all_of(procs.begin(), procs.end(), has_ended); });
  }
  for (const auto& each : procs)
    each->release();
}

void MeshState::later_locked(std::size_t key, Duration delay, std::function<void()> function) {
  if (stopped_) return;
  delayed_[key] = runtime_.loop.after(delay, [weak = weak_from_this(),
                                              function = std::move(function)] {
    const auto self = weak.lock();
    if (!self) return;
    self->runtime_.supervision.post([weak, function] {
      const auto mesh = weak.lock();
      if (!mesh) return;
      if (const auto done = guarded(function); !done)
        mesh->runtime_.unhandled("mesh '" + mesh->options_.name + "': " + done.error().describe());
    });
  });
}

void MeshState::stop() {
  std::map<std::size_t, net::Timer> delayed;
  {
    std::unique_lock lock(mutex_);
    if (std::exchange(stopped_, true)) {
      // Somebody else is at it.
      changed_.wait(lock, [this] { return all_ended_; });
      lock.unlock();
      runtime_.supervision.run([] {});
      return;
    }
    delayed.swap(delayed_);
  }
  // A replacement that was on its way is in procs_ afterwards; none will follow.
  {
    std::lock_guard wait_for_replace(replace_mutex_);
  }
  std::vector<std::shared_ptr<RemoteProc>> procs;
  {
    std::lock_guard lock(mutex_);
    procs = procs_;
    std::erase(procs, nullptr);
    for (const auto& [rank, proc] : vacated_)
      procs.push_back(proc);
    procs.insert(procs.end(), left_.begin(), left_.end());
  }
  for (const auto& proc : procs)
    proc->stop();
  {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] {
      return std::all_of(procs.begin(), procs.end(),
                         [](const auto& proc) { return proc->exit().has_value(); });
    });
  }
  for (const auto& proc : procs)
    proc->release();
  on_failure({});
  --runtime_.meshes;
  {
    std::lock_guard lock(mutex_);
    all_ended_ = true;
  }
  changed_.notify_all();
  // A handler that runs now may use the mesh, which may go after this.
  runtime_.supervision.run([] {});
}

}  // namespace teson::actor::detail
