#include "teson/job/event_fields.h"

#include <array>
#include <cstddef>

#include "teson/base/contains.h"
#include "teson/base/lines.h"
#include "teson/base/parse_number.h"

namespace teson::job {
namespace {

// In the order of FailureKind.
constexpr std::array<std::string_view, static_cast<std::size_t>(FailureKind::other) + 1>
    failure_labels = {"SIGKILL",
                      "SIGTERM",
                      "SIGSEGV",
                      "SIGABRT",
                      "SIGBUS",
                      "silent",
                      "hang",
                      "no_status",
                      "no_state",
                      "unreachable",
                      "mismatch",
                      "exit code",
                      "the machine's memory ran out",
                      "its connection ended",
                      "the controller was lost",
                      "other"};

// `teson torchrun` puts the place first, as in "rank 1 on 'n2': SIGKILL".
void classify_stored_failure(EventRecord& event) {
  std::string_view cause = event.cause;
  const bool has_rank = cause.starts_with("rank ");
  const bool has_place =
      has_rank || cause.starts_with("the launcher on '") || cause.starts_with("faulty host '");
  if (const std::size_t end = cause.find("': "); has_place && end != std::string_view::npos) {
    std::string_view place = cause;
    take_until(place, ' ');
    if (has_rank) event.rank = parse_number<int>(take_until(place, ' '));
    cause.remove_prefix(end + 3);
  }
  event.failure_kind = failure_kind_of(cause);
}

}  // namespace

std::string_view label_of(FailureKind kind) {
  return failure_labels.at(static_cast<std::size_t>(kind));
}

FailureKind failure_kind_of(std::string_view cause) {
  for (std::size_t kind = 0; kind < failure_labels.size(); ++kind)
    if (cause.starts_with(failure_labels[kind])) return static_cast<FailureKind>(kind);
  return FailureKind::other;
}

void classify_stored_event(EventRecord& event) {
  if (event.kind == EventKind::failure && !event.failure_kind) classify_stored_failure(event);
  if (event.kind != EventKind::warning || event.topic) return;
  if (event.step) {
    event.topic = Topic::checkpoint_failed;
  } else if (event.cause.starts_with("the resume differs")) {
    event.topic = Topic::resume_differs;
  } else if (contains(event.cause, "waits for another machine")) {
    event.topic = Topic::waiting_for_host;
  } else if (contains(event.cause, "does not answer; records and logs wait in memory")) {
    event.topic = Topic::storage_stalled;
  }
}

}  // namespace teson::job
