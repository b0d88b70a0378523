#include <algorithm>
#include <cstdio>
#include <deque>
#include <filesystem>
#include <map>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <CLI/CLI.hpp>
#include <fmt/format.h>
#include <fmt/ranges.h>

#include "apps/teson/commands.h"
#include "apps/teson/number_range.h"
#include "teson/base/contains.h"
#include "teson/base/parse_number.h"
#include "teson/console/output.h"
#include "teson/controller/admin/admin_client.h"
#include "teson/hosts/log_files.h"
#include "teson/job/run_folder.h"

namespace teson::apps {
namespace {

using namespace std::chrono_literals;

/// How often it is looked for more, and whether the run still goes on.
constexpr Duration follow_interval = 100ms;
constexpr int run_look_every = 10;
constexpr std::size_t tail_max = 1'000'000;
constexpr std::string_view worker_log = "worker-";

struct LogsArguments {
  std::string run;
  std::vector<int> ranks;
  bool follow = false;
  std::size_t tail = tail_max;
};

/// The rank whose log this is.
std::optional<int> rank_of(const std::string& stem) {
  if (!stem.starts_with(worker_log)) return std::nullopt;
  return parse_number<int>(std::string_view(stem).substr(worker_log.size()));
}

/// The logs that are wanted: those of the ranks by number, then the others by name.
Result<std::vector<hosts::LogFile>> open_logs(const LogsArguments& arguments) {
  const job::RunPaths paths{arguments.run};
  std::map<int, std::filesystem::path> ranks;
  std::map<std::string, std::filesystem::path> others;
  std::error_code code;
  for (std::filesystem::directory_iterator entry(paths.logs(), code), end; !code && entry != end;
       entry.increment(code)) {
    if (entry->path().extension() != ".log") continue;
    const std::string stem = entry->path().stem().string();
    if (const auto rank = rank_of(stem)) {
      ranks[*rank] = entry->path();
    } else {
      others[stem] = entry->path();
    }
  }
  if (code) {
    return fail(ErrorKind::invalid,
                fmt::format("there is no run at '{}': {}", arguments.run, code.message()));
  }
  std::vector<hosts::LogFile> files;
  std::vector<int> known;
  for (const auto& [rank, path] : ranks) {
    known.push_back(rank);
    if (arguments.ranks.empty() || contains(arguments.ranks, rank))
      files.emplace_back(std::to_string(rank), path);
  }
  for (const int rank : arguments.ranks) {
    if (ranks.contains(rank)) continue;
    return fail(ErrorKind::invalid,
                fmt::format("there is no log of rank {}; expected {}", rank,
                            known.empty() ? std::string("none yet")
                                          : fmt::format("one of {}", fmt::join(known, ", "))));
  }
  if (arguments.ranks.empty()) {
    for (const auto& [stem, path] : others)
      files.emplace_back(stem, path);
  }
  return files;
}

bool print(const std::string& line) {
  return std::fwrite(line.data(), 1, line.size(), stdout) == line.size();
}

/// What the files have now, each line after its file's label. Whether it could be printed.
bool print_all(std::vector<hosts::LogFile>& files, std::size_t tail, bool cut) {
  std::size_t columns = 0;
  for (const hosts::LogFile& file : files)
    columns = std::max(columns, file.label().size());
  std::deque<std::string> last;
  while (const auto next = hosts::next_line(files, cut)) {
    hosts::LogFile& file = files[*next];
    std::string line =
        console::shown(fmt::format("{:>{}} | {}\n", file.label(), columns, file.peek(cut)->text));
    file.pop();
    if (tail == tail_max) {
      if (!print(line)) return false;
      continue;
    }
    last.push_back(std::move(line));
    if (last.size() > tail) last.pop_front();
  }
  return std::all_of(last.begin(), last.end(), print) && std::fflush(stdout) == 0;
}

Result<void> run_logs(const LogsArguments& arguments) {
  TESON_TRY(auto files, open_logs(arguments));
  if (!print_all(files, arguments.tail, !arguments.follow)) return {};
  for (int round = 0; arguments.follow; ++round) {
    const bool goes_on =
        round % run_look_every != 0 || controller::is_running(arguments.run).value_or(false);
    if (goes_on) std::this_thread::sleep_for(follow_interval);
    // What was written before the end is there by now.
    if (!print_all(files, tail_max, !goes_on) || !goes_on) break;
  }
  return {};
}

}  // namespace

void add_logs(Commands& commands) {
  auto [command, arguments] = commands.add(
      "logs", "Print the logs of a live or finished run, merged by time and prefixed with the rank",
      run_logs);
  command->add_option("run", arguments->run, "Run directory")->required();
  command
      ->add_option("--rank", arguments->ranks,
                   "Show only this worker: a rank, or a torchrun job's node; repeatable")
      ->take_all()
      ->allow_extra_args(false)
      ->check(CLI::NonNegativeNumber);
  command->add_flag("-f,--follow", arguments->follow, "Follow the logs until the run ends");
  command->add_option("--tail", arguments->tail, "Start with the last N lines; default: all")
      ->check(number_from(std::size_t{0}, tail_max - 1));
}

}  // namespace teson::apps
