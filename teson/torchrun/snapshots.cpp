#include "teson/torchrun/snapshots.h"

#include <algorithm>
#include <cmath>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "teson/torchrun/failures.h"

namespace teson::torchrun {
namespace {

constexpr int snapshot_failures_max = 3;
constexpr std::size_t snapshot_paths_max = 8;
// Room for the next snapshot, the script's next checkpoint, and one more as a margin.
constexpr double free_checkpoints_min = 3;

void raise_to(double& figure, double value) {
  figure = std::max(figure, value);
}

}  // namespace

Snapshots::Snapshots(const controller::RunContext& run, JobProgress& job) : run_(run), job_(job) {
  const Settings& settings = job.settings;
  if (!settings.resume.empty()) why_given_up_ = "--resume chooses the checkpoint";
  if (std::isinf(settings.snapshot_seconds.value_or(0)) ||
      settings.resume_check == Settings::ResumeCheckMode::off || settings.uses_torchft) {
    why_given_up_ = "they are off";
    explained_ = {why_given_up_};
    has_advised_ = true;
  }
  if (!why_given_up_.empty()) drop();
}

nlohmann::ordered_json Snapshots::begin_attempt(int processes) {
  end_attempt();  // a lost node or controller may have prevented this call
  attempt_ = {};
  processes_ = processes;
  const Snapshot& newest = notes_.snapshot;
  if (newest.processes != processes) give_way("the world size has changed");
  for (const std::string& path : notes_.snapshot_paths)
    if (path != newest.path) obsolete_.push_back(path);
  if (newest.path.empty()) return nullptr;
  return {{"path", newest.path}, {"stage", newest.stage}};
}

void Snapshots::end_attempt() {
  // The kernel may have killed a rank for the memory that the snapshot took.
  if (attempt_.request && attempt_.request->answers == 0) count_failure("ranks died during them");
  abandon_request();
  drop_if_superseded();
}

void Snapshots::abandon_request() {
  if (std::exchange(attempt_.request, {})) obsolete_.push_back(notes_.snapshot_paths.back());
}

const Save* Snapshots::own_checkpoint() const {
  return job_.history.newest_complete_save(Save::Content::state);
}

void Snapshots::drop_if_superseded() {
  if (own_checkpoint() != nullptr && own_checkpoint()->step >= notes_.snapshot.step) drop();
}

bool Snapshots::on_report(const Progress& progress, int node, RankReport kind,
                          JsonFields& message) {
  if (kind == RankReport::snapshot_offered) {
    if (const int stage = message.whole<int>("stage");
        std::exchange(attempt_.stage, stage) != stage) {
      attempt_.offers = 0;
      attempt_.obstacle.clear();
      attempt_.folder.clear();
    }
    ++attempt_.offers;
    attempt_.obstacle = std::max(attempt_.obstacle, message.text("obstacle"));
    attempt_.folder = std::max(attempt_.folder, message.text("folder"));
    if (cost_.bytes.empty()) raise_to(cost_.next_stall_seconds, message.real("next_stall"));
  } else if (kind == RankReport::snapshot_written) {
    on_written(progress, node, message);
  } else if (kind == RankReport::snapshot_failed) {
    why_given_up_ = message.text("text");
    advise(why_given_up_);
    return false;
  } else if (kind == RankReport::snapshot_loaded) {
    attempt_.is_loaded = true;
  } else if (kind == RankReport::snapshot_refused) {
    reject(message.text("text"), message.flag("is_final"));
    return false;
  } else if (kind == RankReport::snapshots_removed) {
    give_up("a disk is full");
  } else if (kind == RankReport::stage_ended) {
    // A restart may skip this stage, and the next one would then take its number.
    attempt_.ended_stage = message.whole<int>("stage");
    attempt_.steps_without = 0;
    if (attempt_.ended_stage >= notes_.snapshot.stage) drop();
  }
  return true;
}

void Snapshots::on_written(const Progress& progress, int node, JsonFields& message) {
  if (!attempt_.request) return;
  auto& [snapshot, cost, answers, error] = *attempt_.request;
  ++answers;
  snapshot = {.path = notes_.snapshot_paths.back(),
              .step = progress.step_of(message),
              .stage = message.whole<int>("stage"),
              .processes = processes_};
  raise_to(cost.stall_seconds, message.real("stall"));
  raise_to(cost.next_stall_seconds, message.real("next_stall"));
  raise_to(cost.write_seconds, message.real("seconds"));
  cost.bytes[node] += message.real("bytes");
  free_bytes_ = message.real("free");
  if (error.empty()) error = message.text("error");
}

double Snapshots::interval_seconds(double stall_seconds, double write_seconds) const {
  return job_.settings.snapshot_seconds.value_or(
      run_.failure_rate.best_interval_seconds(stall_seconds, write_seconds, now()));
}

nlohmann::ordered_json Snapshots::on_step(Progress& progress, const std::string& label) {
  drop_if_superseded();
  if (std::exchange(attempt_.own_saves, job_.saved.size()) != job_.saved.size() ||
      attempt_.last_saved == Instant())
    attempt_.last_saved = now();
  if (const auto& request = attempt_.request) {
    // A resume must skip neither what follows its step, nor an asynchronous save before it.
    if (request->answers == progress.world_size() && progress.step() > request->snapshot.step &&
        !progress.saves().is_writing())
      complete(*std::exchange(attempt_.request, {}));
    return nullptr;
  }
  const double interval = interval_seconds(cost_.next_stall_seconds, cost_.write_seconds);
  const std::string reason = reason_against(progress, interval);
  const bool is_due = to_seconds(now() - attempt_.last_saved) >= interval;
  // The ranks make their offers just after the first step.
  if (!reason.empty() && ++attempt_.steps_without > 2 &&
      to_seconds(now() - *run_.first_commit) >= interval)
    advise(reason);
  if (!is_due || !reason.empty() || label.empty() || job_.has_diverged) return nullptr;

  attempt_.request = Request{};
  attempt_.last_saved = now();
  auto& paths = notes_.snapshot_paths;
  if (paths.size() >= snapshot_paths_max) paths.erase(paths.begin());
  paths.push_back(fmt::format("{}/{}-{}", attempt_.folder, label, progress.step()));
  job_.record_notes(/*is_durable=*/false);
  double node_bytes = 0;
  for (const auto& [node, bytes] : cost_.bytes)
    raise_to(node_bytes, bytes);
  return {{"path", paths.back()},
          {"stage", attempt_.stage},
          {"node_bytes", node_bytes},
          {"after", own_checkpoint() != nullptr ? own_checkpoint()->name : ""}};
}

void Snapshots::complete(const Request& request) {
  const Snapshot& snapshot = request.snapshot;
  if (!request.error.empty()) {
    run_.journal.warning(job::Topic::cost,
                         "a snapshot was not stored; training goes on: " + request.error);
    count_failure(request.error);
  }
  if (is_disk_full({.traceback = request.error})) give_up("a disk is full");
  if (!request.error.empty() || !why_given_up_.empty() || snapshot.stage <= attempt_.ended_stage ||
      job_.has_diverged)
    return obsolete_.push_back(snapshot.path);
  replace_by(snapshot);
  cost_ = request.cost;
  failures_ = 0;
  job_.reports.saved({.step = snapshot.step,
                      .written = true,
                      .text = snapshot.path,
                      .stall_seconds = cost_.stall_seconds,
                      .is_snapshot = true});
  double size = 0;
  for (const auto& [node, bytes] : cost_.bytes)
    size += bytes;
  if (free_bytes_ < free_checkpoints_min * size)
    return give_up(fmt::format("the disk of '{}' is nearly full", attempt_.folder));
  if (!std::exchange(has_announced_, true))
    run_.journal.show(fmt::format(
        "teson keeps a snapshot in '{}', so a failure repeats only the steps since the newest",
        attempt_.folder));
}

std::string Snapshots::reason_against(const Progress& progress, double interval) const {
  if (!why_given_up_.empty()) return why_given_up_;
  if (!attempt_.obstacle.empty()) return attempt_.obstacle;
  if (attempt_.offers < progress.world_size() || attempt_.ended_stage >= attempt_.stage)
    return "they need a Trainer of transformers, or torchtitan with checkpoints";
  if (job_.settings.snapshot_seconds) return "";
  // Before the script's first checkpoint in this stage, it is unknown whether the script can save,
  // and what else it would load from a checkpoint.
  const Save* const own = own_checkpoint();
  if (own == nullptr || own->stage != attempt_.stage)
    return "they begin after the script's first checkpoint, or at once with --snapshots SECONDS";
  // A save on request may come soon after another, so the last gap counts only until it is passed.
  if (progress.step() > own->step + job_.save_gap_steps) return "";
  const double gap_seconds = static_cast<double>(job_.save_gap_steps) * job_.usual_step_seconds;
  return gap_seconds < 2 * interval ? "the script saves often enough at present" : "";
}

void Snapshots::advise(const std::string& reason) {
  if (explained_.insert(reason).second) run_.journal.show("teson takes no snapshots: " + reason);
  if (job_.saved.empty() || std::exchange(has_advised_, true)) return;
  const double stall = job_.save_stall_seconds;
  const controller::FailureRate rate = run_.failure_rate.established(now());
  const double best = rate.best_interval_seconds(stall, stall, now());
  run_.journal.show(fmt::format(
      "the script's save stalls it for {:.1f} s. With a failure every {:.2g} h, it loses least by "
      "saving every {:.0f} s, or {:.0f} steps. A loop can leave that choice to "
      "teson.should_save() (docs/guides/torchrun_resume.md)",
      stall, rate.mtbf_seconds(now()) / 3600, best, std::max(1.0, best / job_.usual_step_seconds)));
}

bool Snapshots::accepts(const Landing& landing) {
  failed_starts_ = 0;
  if (!is_loaded()) {
    give_way("the script has taken another path");
    return true;
  }
  const bool is_right = landing.kind == Landing::Kind::checked && !landing.is_rounded;
  rejections_ = 0;
  if (!is_right) reject("after a resume from one, " + landing.text, /*is_final=*/true);
  return is_right;
}

// A script that saves between epochs may resume exactly only there.
bool Snapshots::accepts_steps(const Progress& progress) {
  const bool has_other_data = progress.differences().contains("data") &&
                              job_.settings.resume_check == Settings::ResumeCheckMode::stop;
  if (!is_loaded() || (!has_other_data && progress.fault().empty())) return true;
  reject(fmt::format("a resume from one changes the {}. To accept that: --resume-check warn",
                     fmt::join(progress.differences(), " and the ")),
         /*is_final=*/true);
  return false;
}

// One failed start may be the network's fault.
bool Snapshots::on_failed_start(bool may_be_from_loading) {
  if (!is_loaded()) return false;
  if (++failed_starts_ < 2) return may_be_from_loading;
  reject("the script fails to start with one", /*is_final=*/false);
  failed_starts_ = 0;
  return true;
}

void Snapshots::reject(const std::string& why, bool is_final) {
  if (is_final || (!notes_.snapshot.path.empty() && ++rejections_ == 2)) why_given_up_ = why;
  give_way(why);
}

void Snapshots::count_failure(const std::string& why) {
  if (++failures_ == snapshot_failures_max) why_given_up_ = why;
}

void Snapshots::give_up(const std::string& why) {
  why_given_up_ = why;
  drop();
}

void Snapshots::give_way(const std::string& why) {
  if (notes_.snapshot.path.empty()) return;
  run_.journal.warning(
      job::Topic::cost,
      fmt::format("the snapshot of step {} is dropped, so the job falls back to the script's own "
                  "checkpoint: {}",
                  notes_.snapshot.step, why));
  drop();
}

void Snapshots::replace_by(const Snapshot& successor) {
  const Snapshot old = std::exchange(notes_.snapshot, successor);
  job_.record_notes(/*is_durable=*/!successor.path.empty());
  if (old.path.empty()) return;
  job_.history.samples.erase(old.step);
  obsolete_.push_back(old.path);
}

void Snapshots::drop() {
  if (!notes_.snapshot.path.empty()) replace_by({});
}

}  // namespace teson::torchrun
