#include "teson/profile/recorder.h"

#include <chrono>
#include <map>
#include <string>
#include <thread>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

namespace teson::profile {
namespace {

using testing::ElementsAre;
using testing::HasSubstr;
using testing::Pair;
using testing::UnorderedElementsAre;

// A device that gets to the marks when, and on the streams that, the test says.
class ScriptedDevice final : public DeviceClock {
 public:
  explicit ScriptedDevice(std::vector<std::optional<Reached>> marks) : marks_(std::move(marks)) {}
  std::size_t mark() override { return next_++; }
  std::vector<std::optional<Reached>> read(Duration) override { return marks_; }

 private:
  std::vector<std::optional<Reached>> marks_;
  std::size_t next_ = 0;
};

DeviceClock::Reached at(std::int64_t ns, std::size_t stream = 0) {
  return {Instant(Duration(ns)), stream};
}

std::shared_ptr<Recorder> on_device(std::vector<std::optional<DeviceClock::Reached>> marks) {
  return std::make_shared<Recorder>(std::make_unique<ScriptedDevice>(std::move(marks)));
}

void add(Recording& recording, Kind kind, const std::string& name, std::int64_t begin,
         std::int64_t end, const std::string& module = "") {
  const auto index = static_cast<std::uint32_t>(recording.texts.size());
  recording.texts.insert(recording.texts.end(), {name, module});
  recording.spans.push_back(
      {.begin_ns = begin, .end_ns = end, .name = index, .module = index + 1, .kind = kind});
}

std::map<std::string, std::int64_t> self_times(const Recording& recording) {
  std::map<std::string, std::int64_t> times;
  for (const Total& total : add_up(recording))
    times[total.name + (total.kind == Kind::collective ? " in flight" : "@" + total.module)] +=
        total.ns;
  return times;
}

std::vector<std::string> spans_of(const Recording& recording, const std::string& track) {
  std::vector<std::string> found;
  for (const Span& span : recording.spans) {
    if (recording.tracks[span.track] != track) continue;
    found.push_back(recording.texts[span.name]);
    if (span.kind == Kind::module)
      found.back() += " " + std::to_string(span.begin_ns) + "-" + std::to_string(span.end_ns);
  }
  return found;
}

Recording small_step() {
  Recording recording{.texts = {""}, .tracks = {"step loop"}};
  add(recording, Kind::backward, "mm", 60, 80, "layers.1.up");
  add(recording, Kind::step, "step", 0, 100);
  add(recording, Kind::phase, "pass", 10, 90);
  add(recording, Kind::forward, "mm", 10, 25, "layers.0.up");
  add(recording, Kind::forward, "mm", 30, 40, "layers.1.up");
  add(recording, Kind::wait, "all-gather", 41, 58);
  add(recording, Kind::phase, "recovery", -50, -10);
  nest(recording);
  return recording;
}

TEST(Recording, self_times_add_up_to_the_step_and_layers_are_merged) {
  EXPECT_THAT(self_times(small_step()),
              UnorderedElementsAre(Pair("step@", 20), Pair("pass@", 18), Pair("mm@layers.*.up", 45),
                                   Pair("all-gather@pass", 17)));
}

TEST(Recording, numbered_blocks_are_merged_but_not_the_leaves_of_a_sequential) {
  Recording recording{.texts = {""}, .tracks = {"step loop"}};
  add(recording, Kind::step, "step", 0, 10);
  add(recording, Kind::forward, "add", 0, 1, "blocks.0");
  add(recording, Kind::forward, "mm", 1, 3, "blocks.0.mlp.0");
  add(recording, Kind::forward, "mm", 3, 10, "blocks.0.mlp.2");
  EXPECT_THAT(self_times(recording),
              UnorderedElementsAre(Pair("step@", 0), Pair("add@blocks.*", 1),
                                   Pair("mm@blocks.*.mlp.0", 2), Pair("mm@blocks.*.mlp.2", 7)));
}

TEST(Recording, modules_span_their_consecutive_operators) {
  Recording recording = small_step();
  add_module_track(recording);
  EXPECT_THAT(spans_of(recording, "modules"),
              ElementsAre("forward 10-40", "layers 10-40", "layers.0 10-25", "layers.0.up 10-25",
                          "layers.1 30-40", "layers.1.up 30-40", "backward 60-80", "layers 60-80",
                          "layers.1 60-80", "layers.1.up 60-80"));
}

TEST(Recording, a_span_that_outlasts_its_parent_is_cut) {
  Recording recording{.texts = {""}, .tracks = {"step loop"}};
  add(recording, Kind::step, "step", 0, 100);
  add(recording, Kind::phase, "late", 90, 120);
  nest(recording);
  EXPECT_THAT(self_times(recording), UnorderedElementsAre(Pair("step@", 90), Pair("late@", 10)));
}

TEST(Recording, the_longest_spans_are_kept) {
  Recording recording = small_step();
  EXPECT_EQ(keep_longest(recording, 7), 0U);
  EXPECT_EQ(keep_longest(recording, 3), 4U);
  EXPECT_THAT(spans_of(recording, "step loop"), ElementsAre("recovery", "step", "pass"));
}

TEST(Recorder, sees_only_its_own_thread_and_nothing_within_an_opaque_span) {
  const auto recorder = std::make_shared<Recorder>();
  in_phase("before", [] {});
  {
    const Recorder::Use use(*recorder);
    std::jthread([] { in_phase("other thread", [] {}); }).join();
    {
      const Scope audit(Label{.name = "audit", .style = Label::Style::opaque});
      in_phase("hidden", [] {});
    }
    in_phase("seen", [] {});
  }
  in_phase("after", [] {});
  EXPECT_THAT(spans_of(recorder->finish({}), "step loop"), UnorderedElementsAre("audit", "seen"));
}

TEST(Recorder, a_collective_may_end_on_another_thread_after_the_recording) {
  auto recorder = std::make_shared<Recorder>();
  const Label label{.kind = Kind::collective, .name = "send", .style = Label::Style::background};
  Scope first(label, recorder.get()), second(label, recorder.get());
  std::this_thread::sleep_for(std::chrono::microseconds(1));
  const Recording recording = std::exchange(recorder, nullptr)->finish({});
  std::jthread([&] { first.end(); }).join();
  EXPECT_THAT(spans_of(recording, "collectives"), ElementsAre("send"));
  EXPECT_THAT(spans_of(recording, "collectives 2"), ElementsAre("send"));
}

TEST(Recorder, takes_times_from_the_device_and_not_from_the_launch) {
  const auto recorder =
      on_device({at(0), at(100), at(700), at(150, 1), at(900, 1), at(700), at(900), at(1000)});
  {
    const Scope step(Label{.kind = Kind::step, .name = "step"}, recorder.get());
    Scope(Label{.kind = Kind::forward, .name = "mm"}, recorder.get()).end();
    Scope(Label{.kind = Kind::collective, .name = "all-gather"}, recorder.get()).end();
    Scope(Label{.kind = Kind::wait, .name = "all-gather"}, recorder.get()).end();
  }
  const Recording recording = recorder->finish({});
  EXPECT_THAT(self_times(recording),
              UnorderedElementsAre(Pair("step@", 200), Pair("mm@", 600), Pair("all-gather@", 200),
                                   Pair("all-gather in flight", 750)));
  EXPECT_THAT(spans_of(recording, "GPU stream 1"), ElementsAre("all-gather"));
}

TEST(Recorder, says_so_when_the_device_is_stuck) {
  const auto recorder = on_device({at(0), std::nullopt});
  Scope(Label{.kind = Kind::step, .name = "step"}, recorder.get()).end();
  const Recording recording = recorder->finish({});
  EXPECT_THAT(recording.notes, ElementsAre(HasSubstr("the GPU had not finished")));
  EXPECT_THAT(spans_of(recording, "step loop"), ElementsAre("step"));
  EXPECT_TRUE(add_up(recording).empty());
}

TEST(Recorder, is_bounded_and_keeps_room_for_phases) {
  const auto recorder = std::make_shared<Recorder>();
  for (std::size_t i = 0; i < Recorder::operators_max + 10; ++i)
    Scope(Label{.kind = Kind::forward, .name = "mm"}, recorder.get()).end();
  Scope(Label{.name = "optimizer"}, recorder.get()).end();
  const Recording recording = recorder->finish({});
  EXPECT_EQ(recording.spans.size(), Recorder::operators_max + 1);
  EXPECT_THAT(recording.notes, ElementsAre(HasSubstr("more than 262144 operators")));
}

}  // namespace
}  // namespace teson::profile
