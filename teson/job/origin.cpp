#include "teson/job/origin.h"

#include <string_view>

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"

namespace teson::job {
namespace {

constexpr const char* origin_file = "origin";

}  // namespace

std::optional<Origin> read_origin(const RunPaths& paths) {
  const std::string text = read_file(paths.dir / origin_file).value_or("");
  std::string_view rest = text;
  const auto step = parse_number<std::int64_t>(take_line(rest));
  if (!step) return std::nullopt;
  const std::string_view run = take_line(rest);
  return Origin{.step = *step, .run = run, .argument = std::string(take_line(rest))};
}

Result<void> write_origin(const RunPaths& paths, const Origin& origin) {
  const std::string text =
      fmt::format("{}\n{}\n{}\n", origin.step, origin.run.string(), origin.argument);
  return write_file_atomic(paths.dir / origin_file, text);
}

}  // namespace teson::job
