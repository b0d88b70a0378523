// The forward and backward pass of one microbatch under each engine, in one process and by its CPU
// time; the engines take turns. Without reduction and optimizer.
//   bench_lane [THREADS [SEQUENCES [LENGTH]]]

#include <algorithm>
#include <array>
#include <cstdlib>
#include <ctime>
#include <memory>
#include <vector>

#include <fmt/format.h>

#include "teson/base/random.h"
#include "teson/data/batch.h"
#include "teson/engine/llama_engine.h"
#include "teson/train/testing.h"

using namespace teson;

namespace {

constexpr int rounds = 9, passes_a_round = 2;
constexpr std::size_t vocabulary = 4096;

double cpu_seconds() {
  timespec now{};
  ::clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

struct Way {
  const char* name;
  job::EngineKind engine;
  job::Compute compute;
  std::unique_ptr<train::Engine> made;
  std::vector<double> seconds;  // a pass, by round
};

}  // namespace

int main(int argc, char** argv) {
  const auto number = [&](int place, int otherwise) {
    return argc > place ? std::atoi(argv[place]) : otherwise;  // NOLINT(cert-err34-c)
  };
  job::Config config;
  config.model.preset = "small-3m";
  config.train.threads = number(1, 1);
  data::Batch batch{.rows = static_cast<std::size_t>(number(2, 2)),
                    .width = static_cast<std::size_t>(number(3, 128)) + 1};
  CounterRandom random({1});
  for (std::size_t i = 0; i < batch.rows * batch.width; ++i)
    batch.tokens.push_back(static_cast<std::int64_t>(random.below(vocabulary)));

  using enum job::EngineKind;
  std::array ways = {Way{"fp32 eager", eager, job::Compute::fp32, {}, {}},
                     Way{"fp32 graph", graph, job::Compute::fp32, {}, {}},
                     Way{"bf16 eager", eager, job::Compute::bf16, {}, {}},
                     Way{"bf16 graph", graph, job::Compute::bf16, {}, {}}};
  std::vector<float> gradient;
  for (Way& way : ways) {
    config.train.engine = way.engine;
    config.train.compute = way.compute;
    way.made = engine::llama_engine(config, vocabulary).value();
    train::test::load(*way.made);
    gradient.resize(static_cast<std::size_t>(way.made->layout().elements));
    const double begin = cpu_seconds();
    (void)train::test::add_gradient(*way.made, batch, gradient.data()).value();
    fmt::print("{}: the first pass took {:.1f} ms\n", way.name, 1e3 * (cpu_seconds() - begin));
  }
  for (int round = 0; round < rounds; ++round) {
    for (Way& way : ways) {
      const double begin = cpu_seconds();
      for (int pass = 0; pass < passes_a_round; ++pass)
        (void)train::test::add_gradient(*way.made, batch, gradient.data()).value();
      way.seconds.push_back((cpu_seconds() - begin) / passes_a_round);
    }
  }
  const auto tokens = static_cast<double>(batch.rows * (batch.width - 1));
  for (Way& way : ways) {
    std::nth_element(way.seconds.begin(), way.seconds.begin() + rounds / 2, way.seconds.end());
    const double median = way.seconds[rounds / 2];
    fmt::print("{}: {:.1f} ms a pass, {:.0f} tokens a second of CPU time\n", way.name, 1e3 * median,
               tokens / median);
  }
}
