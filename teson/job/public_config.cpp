#include "teson/job/public_config.h"

#include <cstddef>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/hash.h"

namespace teson::job {
namespace {

// python/teson/storage/mirror.py makes the same digest.
constexpr std::string_view digest_prefix = "sha256:";
constexpr std::size_t digest_digits = 16;

}  // namespace

Config public_config(Config config) {
  std::vector<std::string>& command = config.script.command;
  std::erase_if(config.script.options,
                [](const std::string& option) { return option.starts_with("resume="); });
  const std::size_t named = !command.empty() && command.front() == "-m" ? 2 : 1;
  if (command.size() <= named) return config;
  if (command.size() == named + 1 && command.back().starts_with(digest_prefix)) return config;
  Sha256 digest;
  for (const std::string& argument : std::span(command).subspan(named))
    digest.update(argument + '\0');
  command.resize(named);
  command.push_back(std::string(digest_prefix) + digest.finish().substr(0, digest_digits));
  return config;
}

}  // namespace teson::job
