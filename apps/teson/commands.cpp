#include "apps/teson/commands.h"

#include <cerrno>
#include <cstdio>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <unistd.h>

#include "teson/base/argv.h"
#include "teson/base/file.h"
#include "teson/console/output.h"
#include "teson/console/python_caller.h"
#include "teson/hosts/installed_torch.h"
#include "teson/job/config_keys.h"

namespace teson::apps {

int report(const Error& error) {
  console::tell_message(error.message);
  console::leave_for_caller(error.message);
  return error.kind == ErrorKind::invalid ? ExitStatus::user_error : ExitStatus::failed;
}

int status_of(const Result<void>& result) {
  return result ? ExitStatus::done : report(result.error());
}

int status_of(const Result<int>& result) {
  return result ? *result : report(result.error());
}

Result<job::Config> load_job(const std::string& file, const std::vector<std::string>& overrides) {
  auto config = job::load_users_config(file, overrides);
  if (!config) return fail(ErrorKind::invalid, config.error().message);
  return config;
}

void add_prepared_folder(CLI::App& command, std::string& folder) {
  command.add_option("--data", folder,
                     "The prepared data folder, for a checkpoint that holds no tokenizer; default: "
                     "the run's own");
}

void add_overrides(CLI::App& command, std::vector<std::string>& overrides) {
  command.add_option("--set", overrides, "Override a configuration key: key=value; repeatable")
      ->take_all()
      ->allow_extra_args(false);
}

Result<void> write_page(const std::filesystem::path& path, const std::string& page) {
  namespace fs = std::filesystem;
  if (std::error_code code; fs::exists(path, code) && !fs::is_regular_file(path, code))
    return fail(ErrorKind::invalid, fmt::format("-o: '{}' is no file", path.string()));
  TESON_TRY_VOID(write_file_atomic(path, page));
  fmt::print("report: {}\n", fs::absolute(path).string());
  return {};
}

void add_admin_run(CLI::App& command, std::string& run) {
  command.add_option("run", run, "Run directory, or an actor program's admin address (unix:/PATH)")
      ->required();
}

Error exec_program(const std::vector<std::string>& command) {
  const std::vector<char*> argv = argv_of(command);
  std::fflush(nullptr);
  ::execvp(argv.front(), argv.data());
  return fail_errno("start", command.front(), errno).value();
}

Error exec_worker(const std::vector<std::string>& arguments) {
  const auto command = hosts::worker_command(arguments);
  if (!command) return command.error();
  return exec_program(*command).in("teson-worker lies beside teson where both were built");
}

}  // namespace teson::apps
