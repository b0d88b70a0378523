#include "teson/cluster/debugging.h"

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <stop_token>
#include <string>
#include <system_error>
#include <utility>

#include <fmt/format.h>
#include <pthread.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/cluster/choose_device.h"
#include "teson/cluster/choose_packing.h"
#include "teson/cluster/preflight.h"
#include "teson/cluster/prepare_corpus.h"
#include "teson/cluster/pretrained.h"
#include "teson/cluster/programs.h"
#include "teson/cluster/resume.h"
#include "teson/cluster/signals.h"
#include "teson/cluster/worker_program.h"
#include "teson/console/output.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {
namespace fs = std::filesystem;
namespace {

Result<void> link_start(const job::Config& config, const Rewind& rewind, const fs::path& folder) {
  checkpoint::SystemDisk disk;
  TESON_TRY(const auto entries, checkpoint::Store(job::checkpoint_dir(config), disk).list());
  const auto found = std::ranges::find_if(entries, [&](const auto& entry) {
    return !rewind.step || std::cmp_equal(entry.id.step, *rewind.step);
  });
  if (found == entries.end()) {
    return fail(ErrorKind::invalid, fmt::format("--rewind: '{}' has no such checkpoint",
                                                job::checkpoint_dir(config).string()));
  }
  std::error_code code;
  fs::create_directory_symlink(fs::absolute(found->path), folder / "start", code);
  if (!code) return {};
  return fail(ErrorKind::failed, fmt::format("'{}': {}", folder.string(), code.message()));
}

// What a run that has begun has settled, and its tokens.
void follow_run(job::Config& config, const job::Config& run) {
  if (config.train.init_from == run.train.init_from && !run.train.init_revision.empty())
    config.train.init_revision = run.train.init_revision;
  if (!config.train.route) config.train.route = run.train.route;
  if (config.train.compute == job::Compute::automatic) config.train.compute = run.train.compute;
  if (!config.train.version) config.train.version = run.train.version.value_or(1);
  if (!config.model.vocabulary) config.model.vocabulary = run.model.vocabulary;
  if (!config.data.packing) config.data.packing = run.data.packing;
  if (!config.data.document_masking) config.data.document_masking = run.data.document_masking;
  if (config.data.corpus != run.data.corpus) return;
  config.data.version = config.data.version.value_or(run.data.version.value_or(1));
  config.data.prepared = job::prepared_dir(config).string();
}

Result<void> fill_debug_folder(job::Config config, const fs::path& folder, bool has_begun,
                               const std::stop_token& stop) {
  config.run.dir = folder.string();
  config.checkpoint.dir.clear();
  config.cluster.replicas = config.cluster.min_replicas = config.cluster.shards = 1;
  config.cluster.tensor_parallel = config.cluster.context_parallel = 1;
  config.cluster.pipeline_parallel = 1;
  TESON_TRY_VOID(find_pretrained(config, Needs::shape, /*start_anew=*/true, stop));
  TESON_TRY_VOID(job::require(config, job::Feature::debugging));
  TESON_TRY(const auto pretrained,
            find_pretrained(config, Needs::weights, /*start_anew=*/true, stop));
  if (config.train.route) config.train.route = job::Route::hooks;
  config.train.recompute.reset();
  if (const auto unused = unused_keys_warning(config.optimizer); !unused.empty())
    console::tell_message(unused);
  TESON_TRY_VOID(choose_device(config, /*over_hosts=*/false));
  config.train.compute =
      job::choose_compute(config.train.compute, config.train.device == job::DeviceKind::cuda);
  std::optional<ReadyCorpus> ready;
  if (job::has_corpus(config)) {
    TESON_TRY(ready, prepare_corpus(config, pretrained, false, stop));
    console::tell(ready->report);
  }
  TESON_TRY_VOID(keep_pretrained(config, pretrained, stop));
  if (ready) {
    if (!has_begun) TESON_TRY_VOID(choose_packing(config, ready->corpus, stop));
    TESON_TRY(const auto fitted, fit_job_to_corpus(config, ready->corpus));
    console::tell(fitted);
  }
  if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  return write_file_atomic(job::RunPaths{folder}.config(), job::to_toml(config));
}

Result<void> exec_python(const fs::path& folder) {
  TESON_TRY(const auto config, job::load_config(job::RunPaths{folder}.config()));
  TESON_TRY(const auto python, worker_program(config, program_folder()));
  for (const auto& [name, value] : python.environment)
    ::setenv(name.c_str(), value.c_str(), 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
  sigset_t none;
  sigemptyset(&none);
  pthread_sigmask(SIG_SETMASK, &none, nullptr);
  const char* const program = python.program.c_str();
  ::execl(program, program, "-m", "teson.debug", folder.c_str(), nullptr);
  return fail(ErrorKind::invalid, fmt::format("model.python: cannot run '{}': {}", program,
                                              std::generic_category().message(errno)));
}

}  // namespace

Result<fs::path> prepare_debugging(job::Config config, bool start_anew,
                                   const std::optional<Rewind>& rewind) {
  std::stop_source stop;
  const Signals signals([&stop](int) { stop.request_stop(); });
  std::error_code code;
  std::string folder = (fs::temp_directory_path(code) / "teson-debug-XXXXXX").string();
  if (::mkdtemp(folder.data()) == nullptr) {
    return fail(ErrorKind::failed, fmt::format("cannot create '{}': {}; set TMPDIR", folder,
                                               std::generic_category().message(errno)));
  }
  const auto run = resumed_config(config, start_anew);
  if (run) follow_run(config, *run);
  auto filled = rewind ? link_start(config, *rewind, folder) : Result<void>();
  if (filled) {
    filled = fill_debug_folder(std::move(config), fs::absolute(folder), run.has_value(),
                               stop.get_token());
  }
  if (filled) return fs::absolute(folder);
  fs::remove_all(folder, code);
  return fail(filled.error());
}

Error exec_debugging(const fs::path& folder) {
  Error error = exec_python(folder).error();
  std::error_code code;
  fs::remove_all(folder, code);
  return error;
}

}  // namespace teson::cluster
