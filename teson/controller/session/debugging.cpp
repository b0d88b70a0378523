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

#include "teson/base/url.h"
#include "teson/checkpoint/checkpoint.h"
#include "teson/console/output.h"
#include "teson/controller/resolve/resolve.h"
#include "teson/controller/session/preflight.h"
#include "teson/controller/session/signals.h"
#include "teson/controller/storage/resume.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/run_folder.h"

namespace teson::cluster {
namespace fs = std::filesystem;
namespace {

Result<void> link_start(const job::Config& config, const Rewind& rewind, const fs::path& folder) {
  TESON_TRY(const auto entries, checkpoint_store(config).list());
  const auto found = std::ranges::find_if(entries, [&](const auto& entry) {
    return !rewind.step || std::cmp_equal(entry.id.step, *rewind.step);
  });
  if (found == entries.end()) {
    return fail(ErrorKind::invalid, "--rewind: '{}' has no such checkpoint",
                job::checkpoint_dir(config).string());
  }
  std::error_code code;
  fs::create_directory_symlink(is_url(found->path) ? found->path : fs::absolute(found->path),
                               folder / "start", code);
  if (!code) return {};
  return fail(ErrorKind::failed, "'{}': {}", folder.string(), code.message());
}

Result<void> fill_debug_folder(const job::Config& config, const SessionOptions& options,
                               const fs::path& folder, const std::stop_token& stop) {
  if (options.rewind) TESON_TRY_VOID(link_start(config, *options.rewind, folder));
  TESON_TRY_VOID(resolve_job(config, {Purpose::debug, options, stop, folder}));
  if (stop.stop_requested()) return fail(ErrorKind::aborted, "asked to stop");
  if (const auto unused = unused_keys_warning(config.optimizer); !unused.empty())
    console::tell_message(unused);
  return {};
}

Result<void> exec_python(const fs::path& folder) {
  TESON_TRY(const auto config, job::load_config(job::RunPaths{folder}.config()));
  TESON_TRY(const auto python, worker_program(config));
  for (const auto& [name, value] : python.environment)
    ::setenv(name.c_str(), value.c_str(), 1);  // NOLINT(concurrency-mt-unsafe): there is one thread
  sigset_t none;
  sigemptyset(&none);
  pthread_sigmask(SIG_SETMASK, &none, nullptr);
  const char* const program = python.program.c_str();
  ::execl(program, program, "-m", "teson.training.debug", folder.c_str(), nullptr);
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

}  // namespace teson::cluster
