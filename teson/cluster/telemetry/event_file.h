#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"
#include "teson/base/fd.h"

namespace teson::cluster {

struct Scalar {
  std::string_view name;
  double value = 0;
};

/// A file that TensorBoard reads: records, each a protobuf message `Event` with its length and
/// their checksums (tensorflow/core/lib/io/record_writer.h, core/util/event.proto). Move-only; one
/// thread at a time.
class EventFile {
 public:
  /// Makes a new one in the folder.
  static Result<EventFile> create(const std::filesystem::path& folder, std::int64_t wall_ns);
  Result<void> write(std::int64_t wall_ns, std::int64_t step, const std::vector<Scalar>& scalars);
  /// Makes TensorBoard drop what was written of this step and later ones, in any file.
  Result<void> start_at(std::int64_t wall_ns, std::int64_t step);

 private:
  EventFile(Fd fd, std::filesystem::path path) : fd_(std::move(fd)), path_(std::move(path)) {}
  Fd fd_;
  std::filesystem::path path_;
};

/// The bytes of one record: the file's first, a session's start, or scalars of a step.
std::string first_record(std::int64_t wall_ns);
std::string start_record(std::int64_t wall_ns, std::int64_t step);
std::string scalar_record(std::int64_t wall_ns, std::int64_t step,
                          const std::vector<Scalar>& scalars);

}  // namespace teson::cluster
