#include "teson/job/replay_order.h"

#include <fmt/format.h>

#include "teson/base/file.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"
#include "teson/job/private_folder.h"

namespace teson::job {
namespace {

constexpr const char* replay_order_file = "replay.order";

}  // namespace

Result<void> ReplayOrder::write(const std::filesystem::path& run_dir) const {
  TESON_TRY_VOID(make_own_folder(run_dir));
  TESON_TRY_VOID(make_folders(run_dir / findings_folder));
  return write_file_atomic(run_dir / replay_order_file, fmt::format("{}\n{}", step, checkpoint));
}

std::optional<ReplayOrder> ReplayOrder::read(const std::filesystem::path& run_dir) {
  const std::string text = read_file(run_dir / replay_order_file).value_or("");
  std::string_view rest = text;
  const auto step = parse_number<std::int64_t>(take_line(rest));
  return step ? std::optional(ReplayOrder{*step, std::string(rest)}) : std::nullopt;
}

}  // namespace teson::job
