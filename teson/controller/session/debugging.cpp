#include "teson/controller/session/debugging.h"

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <cstdlib>
#include <stop_token>
#include <string>
#include <system_error>
#include <utility>

#include <pthread.h>
#include <unistd.h>

#include "teson/base/file.h"
#include "teson/base/url.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/resolve/unseeded.h"
#include "teson/controller/session/preflight.h"
#include "teson/controller/session/signals.h"
#include "teson/controller/storage/named_checkpoints.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/run_folder.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

// Empty: from the beginning. A script starts where the same command would resume.
Result<fs::path> find_debug_start(const job::Config& config, const SessionOptions& options) {
  if (options.start_anew) return fs::path();
  TESON_TRY(const auto entries, checkpoint_store(config).list());
  if (entries.empty() && !options.start_from.empty()) {
    TESON_TRY(const auto origin, find_checkpoint(options.start_from));
    return origin.entry.path;
  }
  if (!options.rewind && (entries.empty() || !job::is_script(config))) return fs::path();
  const auto step = options.rewind.value_or(Rewind()).step;
  const auto found = std::ranges::find_if(
      entries, [&](const auto& entry) { return !step || std::cmp_equal(entry.id.step, *step); });
  if (found != entries.end()) return is_url(found->path) ? found->path : fs::absolute(found->path);
  return fail(ErrorKind::invalid, "--rewind: '{}' has no such checkpoint",
              job::checkpoint_dir(config).string());
}

Result<void> link_start(const fs::path& checkpoint, const fs::path& folder) {
  std::error_code code;
  fs::create_directory_symlink(checkpoint, folder / "start", code);
  if (!code) return {};
  return fail(ErrorKind::failed, "'{}': {}", folder.string(), code.message());
}

// python/teson/launch/debug/__main__.py reads settings.json.
Result<void> fill_script_folder(job::Config config, const fs::path& start, const fs::path& folder) {
  if (is_url(start))
    return fail(ErrorKind::invalid, "--debug cannot read a script's checkpoint in a bucket");
  std::optional<job::Config> before = resumed_config(config, /*start_anew=*/false);
  if (!start.empty()) {
    TESON_TRY(const auto found, find_checkpoint(start));
    before = found.config;
  }
  choose_seed(config, before);
  make_one_worker(config, folder);
  TESON_TRY_VOID(write_file_atomic(folder / "settings.json", job::python_settings(config)));
  return write_file_atomic(job::RunPaths{folder}.config(), job::to_toml(config));
}

Result<void> fill_debug_folder(const job::Config& config, const SessionOptions& options,
                               const fs::path& folder, const std::stop_token& stop) {
  TESON_TRY(const fs::path start, find_debug_start(config, options));
  if (!start.empty()) TESON_TRY_VOID(link_start(start, folder));
  if (job::is_script(config)) return fill_script_folder(config, start, folder);
  TESON_TRY_VOID(resolve_job(config, {Purpose::debug, options, stop, folder}));
  if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  if (const auto unused = unused_keys_warning(config.optimizer); !unused.empty())
    console::tell_message(unused);
  return {};
}

Result<void> exec_python(const fs::path& folder) {
  TESON_TRY(const auto config, job::load_config(job::RunPaths{folder}.config()));
  TESON_TRY(const auto python, hosts::worker_program(config));
  for (const auto& [name, value] : python.environment)
    ::setenv(name.c_str(), value.c_str(), 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
  sigset_t none;
  sigemptyset(&none);
  pthread_sigmask(SIG_SETMASK, &none, nullptr);
  const char* const program = python.program.c_str();
  const char* const module = job::is_script(config) ? "teson.launch.debug" : "teson.training.debug";
  ::execl(program, program, "-m", module, folder.c_str(), nullptr);
  return fail(ErrorKind::invalid, "model.python: cannot run '{}': {}", program,
              std::generic_category().message(errno));
}

}  // namespace

Result<fs::path> make_temporary_folder(const std::string& prefix) {
  std::error_code code;
  std::string folder = (fs::temp_directory_path(code) / (prefix + "-XXXXXX")).string();
  if (::mkdtemp(folder.data()) != nullptr) return fs::absolute(folder);
  return fail(ErrorKind::failed, "cannot create '{}': {}; set TMPDIR", folder,
              std::generic_category().message(errno));
}

Result<fs::path> prepare_debugging(const job::Config& config, const SessionOptions& options) {
  std::stop_source stop;
  const Signals signals([&stop](int) { stop.request_stop(); });
  TESON_TRY(fs::path folder, make_temporary_folder("teson-debug"));
  const auto filled = fill_debug_folder(config, options, folder, stop.get_token());
  if (filled) return folder;
  std::error_code code;
  fs::remove_all(folder, code);
  return fail(filled.error());
}

Error exec_debugging(const fs::path& folder) {
  Error error = exec_python(folder).error();
  std::error_code code;
  fs::remove_all(folder, code);
  return error;
}

}  // namespace teson::controller
