#include "teson/cluster/torchrun/progress.h"

#include <algorithm>
#include <chrono>
#include <cmath>
#include <fstream>
#include <utility>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/cluster/torchrun/options.h"

namespace teson::cluster::torchrun {
namespace {

constexpr std::size_t paths_per_save_max = 16;
// If some ranks have no optimizer, no step is ever complete.
constexpr std::size_t incomplete_steps_max = 4096;

}  // namespace

Result<JobProgress> JobProgress::open(const RunContext& run, Reports reports) {
  const auto path = run.paths.dir / "fingerprints.jsonl";
  TESON_TRY(auto file, job::RecordWriter::open(path));
  JobProgress progress{.reports = std::move(reports), .file = std::move(file)};
  std::ifstream lines(path);
  for (std::string line; std::getline(lines, line);)
    progress.history.read(line);
  return progress;
}

void Progress::begin_attempt(int world_size) {
  attempt_ = {.world_size = world_size};
  if (!has_peers()) job_.saved.clear();
  if (history_.steps.empty() && !uses_torchft(run_.config)) attempt_.base = 0;
}

std::optional<Landing> Progress::on_step(JsonFields& message) {
  const Fingerprint own = Fingerprint::read(message);
  auto& reported = attempt_.reported;
  if (reported.size() == incomplete_steps_max && !reported.contains(own.step)) return std::nullopt;
  reported[own.step][message.whole<int>("rank")] = own;
  if (std::ssize(reported[own.step]) < attempt_.world_size) return std::nullopt;
  const auto ranks = std::move(reported.extract(own.step).mapped());
  const double seconds = message.real("seconds");
  const auto torchft_step = message.optional_whole<std::int64_t>("torchft_step");
  std::optional<Landing> landing;
  if (awaits_landing()) {
    landing = torchft_step ? history_.locate_torchft(*torchft_step - 1) : history_.locate(ranks);
    if (landing->is_wrong() && option(run_.config, "resume-check") == "stop") return landing;
    attempt_.base = landing->step;
    attempt_.repeated = landing->repeated;
  }
  if (torchft_step) attempt_.base = *torchft_step - own.step;  // a group may be healed at any time
  const bool is_first = std::exchange(attempt_.count, own.step) == 0;
  Fingerprint all = sum_of(ranks);
  all.step = step();
  // A group that joins others holds them up until its verdict, so they are not ahead of it.
  const bool restarts_job = is_first && (!has_peers() || all.step < history_.steps.back().step);
  Instant began = now();
  if (restarts_job) {
    began -= std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds));
    if (landing && !history_.steps.empty()) announce(*landing, began);
    job_.reports.loaded(all.step - 1);
    job_.saved.clear();
    job_.members.clear();
    ++job_.incarnation;
  }
  if (is_first) job_.stepping.insert(replica_);
  if (is_first && !history_.steps.empty() && all.layout != history_.steps.back().layout)
    run_.journal.warning(fmt::format(
        "the parameters or the world size, now {}, have changed, and perhaps the global batch",
        attempt_.world_size));
  if (!attempt_.repeated.empty()) compare(all);
  if (restarts_job || all.step > history_.steps.back().step)
    record(as_json(history_.steps.emplace_back(all)), /*is_durable=*/false);
  commit(all, message.real("rate"), seconds, began);
  complete_saves();
  return landing;
}

void Progress::commit(const Fingerprint& all, double rate, double seconds, Instant began) {
  const std::set<int>& members = job_.stepping;
  if (!members.empty() && std::exchange(job_.members, members) != members)
    run_.journal.epoch_started(++job_.epoch, {members.begin(), members.end()}, all.step - 1, began);
  job_.last_step = now();
  // The norm is not known, but a step that lacks both would count as diverged.
  const double norm = std::isfinite(all.loss) ? std::nan("") : 0;
  job_.reports.committed({.replica = replica_,
                          .committed = now(),
                          .incarnation = job_.incarnation,
                          .step = {.step = all.step,
                                   .loss = all.loss,
                                   .learning_rate = rate,
                                   .gradient_norm = norm,
                                   .seconds = seconds,
                                   .replicas = static_cast<int>(job_.members.size()),
                                   .epoch = job_.epoch},
                          .ledger = {.step = all.step, .epoch = job_.epoch}});
}

void Progress::announce(const Landing& landing, Instant began) {
  const auto lost = std::max<std::int64_t>(0, history_.steps.back().step - landing.step);
  std::string cost = fmt::format("{} step{}", lost, lost == 1 ? "" : "s");
  if (job_.last_step) cost += fmt::format(" and {:.1f} s", to_seconds(began - *job_.last_step));
  run_.journal.resumed(landing.step, fmt::format("{}; the restart cost {}", landing.text, cost));
  if (landing.is_wrong() || landing.step == 0) return;
  if (const Save* saved = history_.newest_complete_save();
      saved != nullptr && saved->step > landing.step)
    run_.journal.warning(fmt::format("the script passed over '{}', which it saved after step {}",
                                     *saved->paths.begin(), saved->step));
  if (landing.repeated.empty() && !uses_torchft(run_.config))
    run_.journal.warning(
        "data, learning rate and random numbers are not checked, since there is no repeated step "
        "to compare");
}

void Progress::compare(const Fingerprint& again) {
  for (const auto& [subject, text] : history_.compare(attempt_.repeated.front(), again)) {
    if (attempt_.differences.insert(subject).second)
      run_.journal.warning(fmt::format("the resume differs: step {} has {}", again.step, text));
  }
  attempt_.repeated.pop_front();
  if (!attempt_.repeated.empty()) return;
  if (again.inputs == 0) {
    run_.journal.warning(
        "data and random numbers are not checked, since no call of the model was seen");
  } else if (attempt_.differences.empty()) {
    run_.journal.show(
        fmt::format("data, learning rate and random numbers match up to step {}", again.step));
  }
}

void Progress::on_write(JsonFields& message) {
  Save save = Save::read(message);
  if (awaits_landing() || !message.check()) return;
  const auto [open, is_new] =
      attempt_.open_saves.try_emplace(save.step, OpenSave{history_.saves.size()});
  ++open->second.writes;
  save.step += *attempt_.base;
  if (is_new) history_.saves.push_back(save);
  Save& known = history_.saves[open->second.index];
  if (is_new ||
      (known.paths.size() < paths_per_save_max && known.paths.insert(*save.paths.begin()).second))
    record(as_json(known, open->second.index), /*is_durable=*/true);
}

void Progress::on_written(std::int64_t count) {
  if (attempt_.open_saves.contains(count)) --attempt_.open_saves[count].writes;
  complete_saves();
}

void Progress::on_saved(std::int64_t count) {
  ++attempt_.ranks_saved[count];
  complete_saves();
}

// More files may follow a write, until every rank has finished another step.
void Progress::complete_saves(bool has_ended) {
  std::erase_if(attempt_.open_saves, [&](const auto& entry) {
    const auto& [count, open] = entry;
    const bool is_over =
        has_ended || attempt_.count > count || attempt_.ranks_saved[count] >= attempt_.world_size;
    if (open.writes > 0 || !is_over) return false;
    attempt_.ranks_saved.erase(count);
    Save& save = history_.saves[open.index];
    save.is_complete = true;
    record(as_json(save, open.index), /*is_durable=*/true);
    job_.saved.insert(save.step);
    job_.reports.saved({.step = save.step, .written = true, .text = *save.paths.begin()});
    return true;
  });
}

void Progress::record(const nlohmann::ordered_json& line, bool is_durable) {
  auto written = job_.file.write_line(dump_json(line));
  if (written && is_durable) written = job_.file.sync();
  if (!written && !std::exchange(job_.has_failed_to_record, true))
    run_.journal.warning("a later session may not recognize its checkpoint: " +
                         written.error().message);
}

}  // namespace teson::cluster::torchrun
