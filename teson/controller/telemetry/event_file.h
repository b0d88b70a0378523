#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::controller {

struct Scalar {
  std::string_view name;
  double value = 0;
};

/// Makes a new file that TensorBoard reads, with its first record, and returns it for appending.
/// Each record is a protobuf message `Event` with its length and their checksums
/// (tensorflow/core/lib/io/record_writer.h, core/util/event.proto).
Result<Fd> create_event_file(const std::filesystem::path& folder, std::int64_t wall_ns);
/// Whether any release of Tesón has made the file. A script may write its own into the same folder.
bool is_own_event_file(const std::filesystem::path& path);

std::string first_record(std::int64_t wall_ns);
/// Makes TensorBoard drop what was written of this step and later ones, in any file.
std::string start_record(std::int64_t wall_ns, std::int64_t step);
std::string scalar_record(std::int64_t wall_ns, std::int64_t step,
                          const std::vector<Scalar>& scalars);

}  // namespace teson::controller
