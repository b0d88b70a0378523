#include "teson/controller/replay/replay.h"

#include <algorithm>
#include <csignal>
#include <cstdlib>
#include <optional>
#include <stop_token>
#include <system_error>
#include <utility>

#include <fcntl.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/url.h"
#include "teson/console/output.h"
#include "teson/controller/control/controller.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/session/debugging.h"
#include "teson/controller/session/signals.h"
#include "teson/controller/storage/resume.h"
#include "teson/data/installed_python.h"
#include "teson/job/downloads.h"
#include "teson/job/model_kind.h"
#include "teson/job/replay_order.h"
#include "teson/job/serves_calls.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

struct ReplayStart {
  RecordedRun run;
  job::Config config;  // that computed the steps, with the replay's layout
  std::optional<checkpoint::Entry> checkpoint;

  std::int64_t step() const {
    return checkpoint ? static_cast<std::int64_t>(checkpoint->id.step) : 0;
  }
};

Result<std::optional<checkpoint::Entry>> checkpoint_before(const job::Config& config,
                                                           std::int64_t step) {
  TESON_TRY(const auto entries, checkpoint_store(config).list());
  for (const checkpoint::Entry& entry : entries) {
    if (std::cmp_greater_equal(entry.id.step, step)) continue;
    const auto whole = checkpoint::Reader::open(entry.path).and_then([](const auto& file) {
      return file.verify({}, checkpoint::Verify::sizes);
    });
    if (whole) return entry;
    console::tell_message("a checkpoint is passed over: " + whole.error().message, "warning");
  }
  return std::nullopt;
}

// A run may be extended whenever it resumes, which moves its learning rate from there on.
void take_length_of_checkpoint(ReplayStart& start, std::int64_t step) {
  const auto resumes_between = [&](const job::EventRecord& event) {
    return event.kind == job::EventKind::resumed && event.step >= start.step() && event.step < step;
  };
  if (!start.checkpoint || std::ranges::any_of(start.run.events, resumes_between)) return;
  const auto saved =
      checkpoint::Reader::open(start.checkpoint->path).and_then([](const auto& file) {
        return job::parse_config(file.meta().config_text, "its configuration");
      });
  if (saved && saved->train.steps >= step) start.config.train.steps = saved->train.steps;
}

Result<ReplayStart> find_start(const ReplayRequest& request, bool may_be_next) {
  ReplayStart start;
  TESON_TRY(start.run, RecordedRun::read(request.run));
  if (job::serves_calls(start.run.config)) {
    return fail(ErrorKind::invalid,
                "a replicated actor's step cannot be replayed, since its input is a call; branch "
                "from a named checkpoint with start_from, and repeat the calls");
  }
  const std::int64_t step = request.step, last = start.run.steps.back().step;
  if (start.run.find(step) == nullptr && !(may_be_next && step == last + 1)) {
    return fail(ErrorKind::invalid, "--step: '{}' has no record of step {}; its last step is {}",
                request.run.string(), step, last);
  }
  TESON_TRY_VOID(refuse_unfinished_rewind(start.run.config));
  TESON_TRY(start.checkpoint, checkpoint_before(start.run.config, step));
  start.config = start.run.config_at(step);
  take_length_of_checkpoint(start, step);
  job::ClusterSection& cluster = start.config.cluster;
  cluster.replicas = cluster.min_replicas = cluster.shards = cluster.pipeline_parallel = 1;
  if (cluster.expert_parallel) cluster.expert_parallel = 1;
  TESON_TRY(start.config, job::parse_config(job::to_toml(start.config), "the run's configuration",
                                            request.overrides));
  if (const auto changed = job::config_difference(start.run.config_at(step), start.config);
      !changed.empty()) {
    return fail(ErrorKind::invalid,
                "--set: {} was {} in this step, and a replay can change only the layout",
                changed.front().key, changed.front().left);
  }
  if (!job::is_script(start.config)) start.config.train.evaluate_batches = 0;
  console::tell("replay: steps {} to {}, from {}\n", start.step() + 1, step,
                start.checkpoint ? "'" + start.checkpoint->path.string() + "'"
                                 : "the initial weights, as no checkpoint is earlier");
  return start;
}

// A live run may prune the checkpoint at any time, which leaves hard links to its files whole.
std::string pin_checkpoint(const fs::path& checkpoint, const fs::path& folder) {
  if (is_url(checkpoint)) {
    ::setenv("TESON_STORAGE_PYTHON", data::choose_python("").c_str(), 0);  // NOLINT(*-mt-unsafe)
    ::setenv("TESON_PACKAGE_PARENT", data::python_package_parent().c_str(),
             0);  // NOLINT(*-mt-unsafe)
    return checkpoint;
  }
  std::error_code code;
  const fs::path pinned = folder / checkpoint.filename();
  fs::copy(checkpoint, pinned, fs::copy_options::recursive | fs::copy_options::create_hard_links,
           code);
  return code ? checkpoint : pinned;
}

// Returns the configuration of a run in `folder` that reads the other's data and model.
Result<job::Config> fill_replay_folder(const ReplayStart& start, std::int64_t step,
                                       const fs::path& folder) {
  const job::ReplayOrder order{
      step, start.checkpoint ? pin_checkpoint(start.checkpoint->path, folder) : ""};
  TESON_TRY_VOID(order.write(folder));
  for (const char* name :
       {"model", "base_model", "base_config", job::downloads_folder, data::tokenizer_config_file}) {
    std::error_code code;
    const fs::path original = job::run_dir(start.run.config) / name;
    if (fs::exists(original, code)) fs::create_symlink(original, folder / name, code);
    if (code) return fail_errno("link", original, code.value());
  }
  std::error_code missing;  // Only a script has notes.
  fs::copy(job::run_dir(start.run.config) / "notes", folder / "notes", missing);
  job::Config config = start.config;
  if (job::has_corpus(config)) config.data.prepared = job::prepared_dir(config).string();
  config.run.dir = folder.string();
  config.checkpoint = {.interval = "off"};
  config.cluster.lighthouse.clear();
  config.cluster.audit_cost = 0;
  // A script needs the quorum, and stops by its train.steps.
  config.cluster.fault_tolerance = job::is_script(config);
  if (job::is_script(config)) config.train.steps = step;
  TESON_TRY_VOID(write_file_atomic(job::RunPaths{folder}.config(), job::to_toml(config)));
  return config;
}

Result<void> train_until(const job::Config& config, std::int64_t step) {
  hosts::EventQueue queue;
  std::stop_source stop;
  Controller* listener = nullptr;
  const Signals signals([&](int signal) {
    if (signal == SIGUSR1 || signal == SIGUSR2) return;
    stop.request_stop();
    queue.post([&listener, signal] { listener->on_signal(signal); });
  });
  TESON_TRY(const auto job,
            resolve_job(config, {.purpose = Purpose::replay, .stop = stop.get_token()}));
  job::Config shown = job->config;
  shown.train.steps = step;
  const job::FaultPlan faults;
  TESON_TRY(const auto journal, RunJournal::open(job->folder->paths(), shown, faults));
  Controller controller(job->config, *job->folder, faults, job->hosts, *journal, queue,
                        {.choose_buckets = job->choose_buckets});
  listener = &controller;
  const job::RunEnd end = controller.run();
  if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  // Like the run itself, it may end there for train.nan_limit.
  if (end.step == step) return {};
  if (end.kind != job::EndKind::failed) {
    return fail(ErrorKind::invalid, "the script has ended after step {}; restore it as it was",
                end.step);
  }
  // The user has not chosen the fixed membership.
  const std::size_t cause =
      end.reason.starts_with(no_recovery_reason) ? no_recovery_reason.size() : 0;
  return fail(end.users_mistake ? ErrorKind::invalid : ErrorKind::failed, end.reason.substr(cause));
}

Result<Explanation> replay_in(const fs::path& folder, const ReplayStart& start, std::int64_t step) {
  TESON_TRY(const job::Config config, fill_replay_folder(start, step, folder));
  ::setenv("TESON_NO_TRACKERS", "1", 1);  // NOLINT(*-mt-unsafe): there is one thread
  // What a script prints must not mix with the explanation.
  const Fd output(::fcntl(STDOUT_FILENO, F_DUPFD_CLOEXEC, 0));
  ::dup2(STDERR_FILENO, STDOUT_FILENO);
  const auto trained = train_until(config, step);
  ::dup2(output.get(), STDOUT_FILENO);
  TESON_TRY_VOID(trained);
  TESON_TRY(const auto replayed, RecordedRun::read(folder));
  return explain_replay(start.run, replayed);
}

}  // namespace

Result<Explanation> replay_step(const ReplayRequest& request) {
  TESON_TRY(const auto start, find_start(request, /*may_be_next=*/false));
  TESON_TRY(const fs::path folder, make_temporary_folder("teson-replay"));
  auto explanation = replay_in(folder, start, request.step);
  std::error_code code;
  fs::remove_all(folder, code);
  return explanation;
}

Result<fs::path> prepare_debugging_step(const ReplayRequest& request) {
  TESON_TRY(const auto run, RecordedRun::read(request.run));
  if (!job::is_script(run.config) && !job::supports(run.config, job::Feature::debugging)) {
    return fail(ErrorKind::invalid,
                "--debug is for Python models; --set train.engine=debug stops this one at the "
                "first operator that returns NaN");
  }
  if (job::is_script(run.config)) {
    return fail(ErrorKind::invalid,
                "--debug: add it to the script's own `teson launch` command instead, with --rewind "
                "STEP for an earlier checkpoint");
  }
  TESON_TRY(const auto start, find_start(request, /*may_be_next=*/true));
  SessionOptions options;
  if (start.checkpoint) options.rewind = Rewind{start.step()};
  TESON_TRY(fs::path folder, prepare_debugging(start.config, options));
  TESON_TRY_VOID(job::ReplayOrder{.step = request.step}.write(folder));
  return folder;
}

}  // namespace teson::controller
