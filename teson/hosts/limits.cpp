#include "teson/hosts/limits.h"

#include <fmt/format.h>
#include <sys/resource.h>

namespace teson::hosts {
namespace {

/// Of the busiest process of a run, the controller: 22 and 3 a replica while it trains, and some
/// room. A worker has all token shards open besides.
constexpr std::size_t open_files = 64;
constexpr std::size_t open_files_per_worker = 4;

}  // namespace

void raise_limits() {
  for (const auto resource : {RLIMIT_NOFILE, RLIMIT_MEMLOCK}) {
    struct rlimit limit{};
    if (::getrlimit(resource, &limit) != 0) continue;
    limit.rlim_cur = limit.rlim_max;
    (void)::setrlimit(resource, &limit);
  }
}

std::string locked_memory_warning() {
  constexpr rlim_t ample_bytes = rlim_t{4} << 30;
  struct rlimit limit{};
  if (::getrlimit(RLIMIT_MEMLOCK, &limit) != 0 || limit.rlim_cur >= ample_bytes) return "";
  return fmt::format(
      "a process may lock only {} KiB of memory, so InfiniBand, RoCE and EFA may fail: have "
      "LimitMEMLOCK=infinity set for slurmd, sshd or the container runtime",
      limit.rlim_cur >> 10);
}

Result<void> check_open_files(int workers, std::size_t token_shards) {
  const std::size_t needed =
      open_files + open_files_per_worker * static_cast<std::size_t>(workers) + token_shards;
  struct rlimit limit{};
  if (::getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= needed) return {};
  return fail(
      ErrorKind::overloaded,
      fmt::format("a process of this run has up to {} open files, and {} are allowed: raise "
                  "the limit (ulimit -n {}, or LimitNOFILE of a service)",
                  needed, limit.rlim_cur, needed));
}

std::string memory_limit_advice(std::string_view separator) {
  struct rlimit limit{};
  if (::getrlimit(RLIMIT_AS, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY) return "";
  return fmt::format(
      "{}A process may use {} MB of addresses here, which may be too little: ulimit "
      "-v unlimited",
      separator, limit.rlim_cur >> 20);
}

}  // namespace teson::hosts
