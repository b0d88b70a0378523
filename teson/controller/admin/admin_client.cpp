#include "teson/controller/admin/admin_client.h"

#include <filesystem>
#include <ranges>
#include <span>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <poll.h>

#include "teson/base/file_exists.h"
#include "teson/job/run_folder.h"
#include "teson/net/address.h"
#include "teson/net/socket.h"

namespace teson::controller {
namespace {

constexpr Duration connect_wait = std::chrono::seconds(2);
constexpr std::size_t answer_bytes_max = std::size_t{1} << 30;
constexpr std::size_t read_bytes = std::size_t{64} << 10;

Result<void> check_run(const std::string& run) {
  const job::RunPaths paths{run};
  if (file_exists(paths.lock()) &&
      (file_exists(paths.config()) || file_exists(paths.dir / script_file_name)))
    return {};
  return fail(ErrorKind::invalid,
              fmt::format("there is no run at '{}'; give the folder of one, as `teson train` names "
                          "it at its start",
                          run));
}

Failure ended(const std::string& run) {
  return fail(ErrorKind::disconnected,
              fmt::format("the run at '{}' has ended; its logs: teson logs {}", run, run));
}

Result<net::Socket> connect(const std::string& run) {
  const Instant deadline = std::chrono::steady_clock::now() + connect_wait;
  if (run.starts_with("unix:")) {
    TESON_TRY(const auto address, net::Address::parse(run));
    return net::connect(address, deadline);
  }
  TESON_TRY_VOID(check_run(run));
  const auto path = job::admin_socket(job::RunPaths{run});
  if (!path) return ended(run);
  TESON_TRY(const auto address, net::Address::unix_path(path->string()));
  auto socket = net::connect(address, deadline);
  if (!socket && socket.error().kind == ErrorKind::disconnected) return ended(run);
  return socket;
}

}  // namespace

std::map<std::string, std::string> replicated_runs(const std::string& run) {
  std::map<std::string, std::string> runs;
  const std::filesystem::path folder = run;
  if (!file_exists(folder / script_file_name)) return runs;
  std::error_code code;
  for (const auto& link :
       std::filesystem::directory_iterator(folder / replicated_folder_name, code))
    runs[link.path().filename()] = std::filesystem::read_symlink(link, code);
  return runs;
}

Result<std::string> training_run(const std::string& run) {
  if (!file_exists(std::filesystem::path(run) / script_file_name)) return run;
  const auto runs = replicated_runs(run);
  if (runs.size() == 1) return runs.begin()->second;
  if (runs.empty()) {
    return fail(ErrorKind::invalid,
                "'{}' is an actor program without a replicated actor; give the folder of a "
                "training run",
                run);
  }
  return fail(ErrorKind::invalid, "'{}' has several replicated actors; give the folder of one: {}",
              run, fmt::join(std::views::values(runs), ", "));
}

Result<std::string> ask_admin(const std::string& run, std::string_view line, Duration wait) {
  TESON_TRY(net::Socket socket, connect(run));
  const Instant deadline = std::chrono::steady_clock::now() + wait;
  const std::string request = std::string(line) + "\n";
  const auto sent = socket.send_all(std::as_bytes(std::span(request)), deadline);
  if (!sent && sent.error().kind != ErrorKind::disconnected) return Failure(sent.error());
  std::string answer;
  std::string part(read_bytes, '\0');
  while (!answer.ends_with('\n')) {
    TESON_TRY_VOID(net::wait_for(socket.fd(), POLLIN, deadline));
    const auto got = socket.receive_some(std::as_writable_bytes(std::span(part)));
    if (!got && got.error().kind == ErrorKind::disconnected) return ended(run);
    if (!got) return Failure(got.error());
    answer.append(part, 0, *got);
    if (answer.size() > answer_bytes_max) {
      return fail(ErrorKind::failed,
                  fmt::format("the answer has more than {} bytes", answer_bytes_max));
    }
  }
  // An error about the connection itself, such as a timeout, may follow the answer.
  answer.resize(answer.find('\n'));
  if (!answer.starts_with("{\"error\"")) return answer;
  const auto json = nlohmann::json::parse(answer, nullptr, false);
  return fail(ErrorKind::failed, json.is_object() && json["error"].is_string()
                                     ? json["error"].get<std::string>()
                                     : answer);
}

Result<bool> is_running(const std::string& run) {
  const auto socket = connect(run);
  if (socket) return true;
  if (socket.error().kind == ErrorKind::invalid) return Failure(socket.error());
  return socket.error().kind != ErrorKind::disconnected;
}

}  // namespace teson::controller
