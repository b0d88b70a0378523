#pragma once

#include <filesystem>
#include <functional>
#include <memory>
#include <string>
#include <string_view>
#include <type_traits>
#include <utility>
#include <vector>

#include <CLI/CLI.hpp>

#include "teson/base/error.h"
#include "teson/hosts/programs.h"
#include "teson/job/config.h"

namespace teson::apps {

/// Such as "0.5.0.dev0 (8afae632)". cmake/Version.cmake defines it.
extern const char* const version_text;

using hosts::ExitStatus;

/// Prints "teson: …" to standard error and gives the exit status that belongs to the kind:
/// `invalid` is the user's mistake.
int report(const Error& error);
/// ExitStatus::done, or else the same.
int status_of(const Result<void>& result);
/// The status that it holds, or else the same.
int status_of(const Result<int>& result);

/// The program's subcommands, and the exit status of the one that has run.
struct Commands {
  CLI::App& app;
  int status = ExitStatus::done;

  /// Adds a subcommand. Returns its parser, and the arguments that its options fill in for `run`.
  /// `run` returns an exit status, or a Result for status_of.
  template <typename Outcome, typename Arguments>
  auto add(const char* name, const char* help, Outcome (*run)(Arguments)) {
    auto arguments = std::make_shared<std::remove_cvref_t<Arguments>>();
    CLI::App* const command = app.add_subcommand(name, help);
    command->callback([this, run, arguments] { status = status_of(run(*arguments)); });
    return std::pair(command, arguments.get());
  }
};

/// Each adds one subcommand.
void add_init(Commands& commands);
void add_launch(Commands& commands);
void add_torchrun(Commands& commands);
void add_train(Commands& commands);
void add_run(Commands& commands);
void add_lighthouse(Commands& commands);
void add_generate(Commands& commands);
void add_export(Commands& commands);
void add_graph(Commands& commands);
void add_plan(Commands& commands);
void add_devices(Commands& commands);
void add_prepare(Commands& commands);
void add_config(Commands& commands);
void add_host(Commands& commands);
void add_health(Commands& commands);
void add_doctor(Commands& commands);
void add_worker(Commands& commands);
void add_ps(Commands& commands);
void add_stacks(Commands& commands);
void add_profile(Commands& commands);
void add_save(Commands& commands);
void add_scale(Commands& commands);
void add_drain(Commands& commands);
void add_logs(Commands& commands);
void add_report(Commands& commands);
void add_replay(Commands& commands);
void add_diff(Commands& commands);
void add_simulate(Commands& commands);
void add_trace(Commands& commands);

/// The configuration of a command line. Whatever is wrong with it, a file that is not there
/// included, is `invalid`: the user's to mend.
Result<job::Config> load_job(const std::string& file, const std::vector<std::string>& overrides);

/// The option --set of a subcommand: one key=value each time, repeatable.
void add_overrides(CLI::App& command, std::vector<std::string>& overrides);

/// The option --data of the subcommands that read a model.
void add_prepared_folder(CLI::App& command, std::string& folder);

/// If these arguments of the program are for `teson torchrun`, rewrites them for CLI11: torchrun
/// takes underscores and abbreviations, and leaves all after the script's name to the script.
Result<void> normalize_torchrun_words(const CLI::App& app, std::vector<std::string>& words);

/// What --give-up ends with: like no other failure.
inline constexpr int nobody_came = 3;

/// What an agent needs to serve one job of `teson torchrun`.
struct TorchrunService {
  /// Names the run's folder, and the right one at the latest when the controller listens.
  std::function<std::filesystem::path()> find_folder{};
  /// Called every second until a controller has shown itself. True ends the agent with
  /// `stopped_waiting`.
  std::function<bool()> stops_waiting{};
  std::function<void()> on_first_controller{};
};
inline constexpr int stopped_waiting = -1;

/// Runs a host agent for the `teson torchrun` at this address, and returns its job's exit status.
/// The secret is TESON_JOB_SECRET, or else that of the run's folder.
int serve_torchrun_job(const std::string& address, const TorchrunService& service);

/// Writes a page for the browser, and says where it is.
Result<void> write_page(const std::filesystem::path& path, const std::string& page);

/// Says on the command line which run controller::ask_admin is to ask.
void add_admin_run(CLI::App& command, std::string& run);

/// Replaces this process by a program, which is found as in a shell. Returns only on failure.
Error exec_program(const std::vector<std::string>& command);
/// The same for `teson-worker arguments…`.
Error exec_worker(const std::vector<std::string>& arguments);

}  // namespace teson::apps
