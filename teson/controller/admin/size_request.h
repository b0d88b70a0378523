#pragma once

// The admin requests of `teson scale` and `teson drain` (docs/formats/admin.md).

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "teson/base/error.h"

namespace teson::controller {

struct SizeRequest {
  enum class What : std::uint8_t { size, scale, drain, undrain };
  What what = What::size;
  int replicas = 0;    ///< of `scale`
  std::string host{};  ///< of `drain` and `undrain`
};

/// Counts replicas.
struct JobSize {
  int replicas = 0;  ///< that the job should have
  int training = 0;  ///< including those that are about to leave
  int starting = 0;
  int leaving = 0;  ///< including all that are still on a drained host
  int waiting = 0;  ///< for a host
  std::vector<std::string> drained{};
  /// Of a replicated actor on its program's hosts: how many hosts its replicas need, plus those of
  /// its hosts that it avoids. Otherwise 0.
  int hosts_wanted = 0;
};

/// Safe on any input. It returns nothing for a line that is no such request, and `invalid` for one
/// with wrong fields.
std::optional<Result<SizeRequest>> parse_size_request(std::string_view line);
std::string to_json(const SizeRequest& request);

/// One line. An `invalid` error becomes {"refused": "…"}; others are left to the endpoint.
Result<std::string> size_response(const Result<JobSize>& size);
Result<JobSize> parse_size_response(std::string_view line);

}  // namespace teson::controller
