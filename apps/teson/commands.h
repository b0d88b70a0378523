#pragma once

#include <filesystem>
#include <functional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/cluster/programs.h"
#include "teson/job/config.h"

namespace CLI {
class App;
}

namespace teson::apps {

/// Such as "0.5.0.dev0 (8afae632)". cmake/Version.cmake defines it.
extern const char* const version_text;

using cluster::ExitStatus;

/// Each adds one subcommand; running it sets `status` to an ExitStatus.
void add_init(CLI::App& app, int& status);
void add_launch(CLI::App& app, int& status);
void add_torchrun(CLI::App& app, int& status);
void add_train(CLI::App& app, int& status);
void add_run(CLI::App& app, int& status);
void add_lighthouse(CLI::App& app, int& status);
void add_generate(CLI::App& app, int& status);
void add_export(CLI::App& app, int& status);
void add_graph(CLI::App& app, int& status);
void add_plan(CLI::App& app, int& status);
void add_devices(CLI::App& app, int& status);
void add_prepare(CLI::App& app, int& status);
void add_config(CLI::App& app, int& status);
void add_host(CLI::App& app, int& status);
void add_health(CLI::App& app, int& status);
void add_doctor(CLI::App& app, int& status);
void add_worker(CLI::App& app, int& status);
void add_ps(CLI::App& app, int& status);
void add_stacks(CLI::App& app, int& status);
void add_scale(CLI::App& app, int& status);
void add_drain(CLI::App& app, int& status);
void add_logs(CLI::App& app, int& status);
void add_report(CLI::App& app, int& status);
void add_replay(CLI::App& app, int& status);
void add_diff(CLI::App& app, int& status);
void add_simulate(CLI::App& app, int& status);
void add_trace(CLI::App& app, int& status);

/// Prints "teson: …" to standard error and gives the exit status that belongs to the kind:
/// `invalid` is the user's mistake.
int report(const Error& error);
/// ExitStatus::done, or else the same.
int status_of(const Result<void>& result);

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

/// Runs a host agent for the `teson torchrun` at this address, and returns its job's exit status.
/// The secret is TESON_JOB_SECRET, or else that of the run's folder. `find_folder` names the
/// right one at the latest when the controller listens.
int serve_torchrun_job(const std::string& address,
                       const std::function<std::filesystem::path()>& find_folder);

/// Writes a page for the browser, and says where it is.
Result<void> write_page(const std::filesystem::path& path, const std::string& page);

/// Says on the command line which run cluster::ask_admin is to ask.
void add_admin_run(CLI::App& command, std::string& run);

/// Replaces this process by a program, which is found as in a shell. Returns only on failure.
Error exec_program(const std::vector<std::string>& command);
/// The same for `teson-worker arguments…`.
Error exec_worker(const std::vector<std::string>& arguments);

}  // namespace teson::apps
