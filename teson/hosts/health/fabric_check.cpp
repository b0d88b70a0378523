#include "teson/hosts/health/fabric_check.h"

#include <algorithm>
#include <chrono>
#include <string_view>

#include <fmt/format.h>

#include "teson/base/lines.h"
#include "teson/console/terminal_text.h"
#include "teson/hosts/installed_torch.h"
#include "teson/hosts/limits.h"
#include "teson/hosts/programs.h"
#include "teson/hosts/worker_program.h"

namespace teson::hosts {
namespace {

constexpr Duration nccl_answer_max = std::chrono::minutes(2);

// NCCL has no call for this. It logs its choice when it makes a communicator.
Result<std::string> chosen_network(const std::vector<std::string>& settings) {
  const auto worker = worker_command({"open-nccl"});
  // Its error would advise another torch, which a script does not need.
  if (!worker) return fail(ErrorKind::failed, "with this torch, only NCCL_DEBUG=INFO shows it");
  std::vector<std::string> command{"/usr/bin/env"};
  for (const auto& words :
       {settings,
        {"NCCL_DEBUG=INFO", "NCCL_DEBUG_SUBSYS=INIT", "NCCL_DEBUG_FILE=/dev/stdout"},
        *worker})
    command.insert(command.end(), words.begin(), words.end());
  TESON_TRY(const std::string log, output_of(command, "", now() + nccl_answer_max));
  constexpr std::string_view mark = "Using network ";
  const std::size_t at = log.find(mark);
  if (at == std::string::npos) return fail(ErrorKind::failed, "its log does not say");
  std::string_view rest = std::string_view(log).substr(at + mark.size());
  return console::printable(std::string(take_line(rest)));
}

}  // namespace

std::vector<std::string> nccl_settings(const net::Address& controller,
                                       const std::string& interface) {
  std::vector<std::string> settings;
  for (const auto& [name, value] : nccl_environment(&controller, interface))
    settings.push_back(fmt::format("{}={}", name, value));
  return settings;
}

std::vector<std::string> describe_fabric(const std::vector<std::string>& settings) {
  if (std::ranges::count(settings, "TESON_HOST_STAGING=1") > 0) {
    return {
        "GPU traffic goes through host memory and TCP, which is much slower than NCCL, "
        "because of TLS or TESON_HOST_STAGING"};
  }
  std::vector<std::string> lines;
  if (const auto network = chosen_network(settings); !network) {
    const std::string& log = network.error().message;
    lines.push_back("cannot tell which network NCCL uses: " +
                    console::printable(log.substr(log.rfind('\n') + 1)));
  } else if (*network == "Socket") {
    lines.emplace_back(
        "NCCL uses TCP (network Socket), which is much slower than InfiniBand, RoCE or EFA. Those "
        "need libibverbs, /dev/infiniband and, for EFA, its plugin; NCCL_DEBUG=INFO logs more");
  } else {
    lines.push_back("NCCL uses network " + *network);
  }
  if (std::string warning = locked_memory_warning(); !warning.empty())
    lines.push_back(std::move(warning));
  return lines;
}

}  // namespace teson::hosts
