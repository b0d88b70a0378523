#include "teson/controller/takeover/succession.h"

#include <cerrno>
#include <cstdlib>

#include <fcntl.h>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/contains.h"
#include "teson/base/file.h"
#include "teson/base/url.h"
#include "teson/checkpoint/names.h"
#include "teson/hosts/launchers/launchers.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"
#include "teson/job/model_kind.h"
#include "teson/job/run_lock.h"
#include "teson/net/own_host.h"

namespace teson::controller {
namespace fs = std::filesystem;
namespace {

Result<void> replace_by_copy(const fs::path& file) {
  const fs::path copy = file.string() + ".copy";
  std::error_code code;
  fs::copy_file(file, copy, fs::copy_options::overwrite_existing, code);
  if (!code) {
    TESON_TRY(const Fd copied, open_file(copy, O_WRONLY));
    TESON_TRY_VOID(sync_file(copied.get(), copy));
    fs::rename(copy, file, code);
  }
  if (!code || code == std::errc::no_such_file_or_directory) return {};
  return fail_errno("take over", file, code.value());
}

}  // namespace

std::string successor_command(const job::Config& config, const SessionOptions& options, int nodes) {
  std::vector<std::string> words = words_for_job(options, config);
  words.insert(words.begin(),
               {"train", job::RunPaths{config.run.dir}.config(), fmt::format("--nodes={}", nodes)});
  // An agent need not have this process's environment.
  if (const auto python = hosts::model_python(config); python && !job::is_built_in(config))
    words.push_back("--set=model.python=" + python->string());
  std::vector<std::string> values = options.hosts.variables;
  std::erase_if(values, [](const std::string& each) { return !contains(each, '='); });
  return fmt::format(R"(cd {}; exec env {} {} {} --listen "$1")",
                     hosts::shell_word(fs::current_path()), hosts::shell_command(values),
                     hosts::shell_word(hosts::program_folder() / "teson"),
                     hosts::shell_command(words));
}

Result<std::string> successor_address(const std::string& controller) {
  TESON_TRY(const auto theirs, net::Address::parse(controller));
  TESON_TRY(const auto host, net::own_host_towards(theirs));
  return net::Address::tcp(host, 0, theirs.encrypted()).map(&net::Address::to_string);
}

Result<void> become_controller(const job::RunPaths& paths, const fs::path& lease,
                               const std::string& address) {
  TESON_TRY(std::string command, read_file(lease));
  if (hosts::own_launcher().has_lost_console())
    command +=
        fmt::format(" >>{} 2>&1", hosts::shell_word(fs::absolute(paths.logs() / "controller.log")));
  ::setenv(lease_variable, lease.c_str(), 1);
  ::execlp("sh", "sh", "-c", command.c_str(), "sh", address.c_str(), nullptr);
  return fail_errno("start sh", errno);
}

Result<void> fence_predecessor(const job::Config& config) {
  const job::RunPaths paths{job::run_dir(config)};
  const fs::path checkpoints =
      is_url(config.checkpoint.dir) ? paths.checkpoints() : job::checkpoint_dir(config);
  // A worker publishes a checkpoint only while the first of these is as it has found it.
  for (const fs::path& lock : {paths.lock(), checkpoints / ".lock"})
    TESON_TRY_VOID(write_file_atomic(lock, job::broken_lock_text));
  // One that has looked already will not find its folder. Store::clean_stale removes it.
  std::error_code code;
  for (const fs::path& path : fs::directory_iterator(checkpoints, code)) {
    if (path.filename().string().starts_with(checkpoint::partial_prefix))
      fs::rename(path, checkpoint::removing_name(path), code);
  }
  for (const fs::path& file : {paths.metrics(), paths.events(), paths.ledger(),
                               paths.lighthouse_record(), paths.dir / "fingerprints.jsonl"})
    TESON_TRY_VOID(replace_by_copy(file));
  return {};
}

}  // namespace teson::controller
