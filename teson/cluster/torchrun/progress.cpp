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

Result<Progress> Progress::open(const RunContext& run, Reports reports) {
  const auto path = run.paths.dir / "fingerprints.jsonl";
  TESON_TRY(auto file, job::RecordWriter::open(path));
  Progress progress(run, std::move(reports), std::move(file));
  std::ifstream lines(path);
  for (std::string line; std::getline(lines, line);)
    progress.history_.read(line);
  return progress;
}

void Progress::begin_attempt(int world_size) {
  ++attempts_;
  attempt_ = {.world_size = world_size};
  if (history_.steps.empty()) attempt_.base = 0;
}

std::optional<Landing> Progress::on_step(JsonFields& message) {
  const Fingerprint own = Fingerprint::read(message);
  auto& reported = attempt_.reported;
  if (reported.size() == incomplete_steps_max && !reported.contains(own.step)) return std::nullopt;
  reported[own.step][message.whole<int>("rank")] = own;
  if (std::ssize(reported[own.step]) < attempt_.world_size) return std::nullopt;
  const auto ranks = std::move(reported.extract(own.step).mapped());
  const double seconds = message.real("seconds");
  std::optional<Landing> landing;
  if (attempt_.count == 0) {
    const Instant began =
        now() - std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds));
    if (awaits_landing()) {
      landing = history_.locate(ranks);
      if (landing->is_wrong() && option(run_.config, "resume-check") == "stop") return landing;
      announce(*landing, began);
      attempt_.base = landing->step;
      attempt_.repeated = landing->repeated;
    }
    reports_.loaded(step());
    run_.journal.epoch_started(attempts_, {0}, step(), began);
  }
  attempt_.count = own.step;
  Fingerprint all = sum_of(ranks);
  all.step = step();
  if (landing && all.layout != history_.steps.back().layout)
    run_.journal.warning(fmt::format(
        "the parameters or the world size, now {}, have changed, and perhaps the global batch",
        attempt_.world_size));
  if (!attempt_.repeated.empty()) compare(all);
  record(as_json(history_.steps.emplace_back(all)), /*is_durable=*/false);
  last_step_ = now();
  // The norm is not known, but a step that lacks both would count as diverged.
  const double norm = std::isfinite(all.loss) ? std::nan("") : 0;
  reports_.committed({.committed = now(),
                      .incarnation = attempts_,
                      .step = {.step = all.step,
                               .loss = all.loss,
                               .learning_rate = message.real("rate"),
                               .gradient_norm = norm,
                               .seconds = seconds,
                               .replicas = 1,
                               .epoch = attempts_},
                      .ledger = {.step = all.step, .epoch = attempts_}});
  complete_saves();
  return landing;
}

void Progress::announce(const Landing& landing, Instant began) {
  const auto lost = std::max<std::int64_t>(0, history_.steps.back().step - landing.step);
  std::string cost = fmt::format("{} step{}", lost, lost == 1 ? "" : "s");
  if (last_step_) cost += fmt::format(" and {:.1f} s", to_seconds(began - *last_step_));
  run_.journal.resumed(landing.step, fmt::format("{}; the restart cost {}", landing.text, cost));
  if (landing.is_wrong() || landing.step == 0) return;
  if (const Save* saved = history_.newest_complete_save();
      saved != nullptr && saved->step > landing.step)
    run_.journal.warning(fmt::format("the script passed over '{}', which it saved after step {}",
                                     *saved->paths.begin(), saved->step));
  if (landing.repeated.empty())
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
    attempt_.saved.insert(save.step);
    reports_.saved({.step = save.step, .written = true, .text = *save.paths.begin()});
    return true;
  });
}

void Progress::record(const nlohmann::ordered_json& line, bool is_durable) {
  auto written = file_.write_line(dump_json(line));
  if (written && is_durable) written = file_.sync();
  if (!written && !std::exchange(has_failed_to_record_, true))
    run_.journal.warning("a later session may not recognize its checkpoint: " +
                         written.error().message);
}

}  // namespace teson::cluster::torchrun
