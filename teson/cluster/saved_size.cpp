#include "teson/cluster/saved_size.h"

#include <filesystem>
#include <system_error>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "teson/base/file.h"
#include "teson/base/json.h"

namespace teson::cluster {
namespace {

constexpr std::size_t size_file_bytes_max = 4096;

std::filesystem::path size_file(const job::RunPaths& paths) {
  return paths.dir / "scale.json";
}

}  // namespace

Result<void> save_size(const job::RunPaths& paths, int replicas, int configured) {
  if (replicas != configured) {
    return write_file_atomic(
        size_file(paths), dump_json({{"replicas", replicas}, {"configured", configured}}) + "\n");
  }
  std::error_code code;
  std::filesystem::remove(size_file(paths), code);
  if (code) return fail_errno(fmt::format("remove '{}'", size_file(paths).string()), code.value());
  return {};
}

std::optional<int> saved_size(const job::RunPaths& paths, int configured) {
  const auto json = read_file(size_file(paths), size_file_bytes_max).and_then(parse_json);
  if (!json || !json->is_object()) return std::nullopt;
  JsonFields fields(*json);
  const int replicas = fields.whole<int>("replicas");
  if (fields.whole<int>("configured") != configured || !fields.check()) return std::nullopt;
  return replicas;
}

}  // namespace teson::cluster
