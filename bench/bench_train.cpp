// The speed of training beside PyTorch: the job of configs/first_light.toml, and the same model in
// a plain loop in Python, eager and compiled, in turn. The peers stay alive and wait, since
// compiling takes a minute. Each round is begun by the other side, so that a machine that drifts
// favours neither. Before, five steps from the same weights on the same tokens must give the same
// losses.
//   bench_train [--json] [--quick] [--rounds N] [--job NAME]…

#include <algorithm>
#include <array>
#include <charconv>
#include <cmath>
#include <csignal>
#include <cstdio>
#include <filesystem>
#include <fstream>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>
#include <sys/wait.h>

#include "bench/peer_process.h"
#include "bench/train_run.h"
#include "teson/data/batch.h"
#include "teson/engine/llama_engine.h"
#include "teson/train/testing.h"

using namespace teson;
using namespace teson::bench;

namespace {

constexpr int kTokens = 2048, kLength = 128, kVocabulary = 4096;
constexpr int steps_warm = 5;

// What a command printed; nothing if it failed, which it has then explained itself.
std::optional<std::string> output_of(const std::string& command) {
  FILE* pipe = ::popen(command.c_str(), "r");
  if (pipe == nullptr) return std::nullopt;
  std::string output;
  std::array<char, 256> part{};
  while (std::fgets(part.data(), part.size(), pipe) != nullptr)
    output += part.data();
  const int status = ::pclose(pipe);
  if (!WIFEXITED(status) || WEXITSTATUS(status) != 0) return std::nullopt;
  return output.substr(0, output.find('\n'));
}

// Text in which the vocabulary can be found: 8,000 made-up words in random order.
void write_corpus(const std::filesystem::path& path) {
  CounterRandom random({1});
  std::vector<std::string> words(8000);
  for (auto& word : words) {
    for (std::uint64_t syllables = 1 + random.below(4); syllables > 0; --syllables) {
      word += "bcdfghjklmnprstvw"[random.below(17)];
      word += "aeiou"[random.below(5)];
    }
  }
  std::ofstream text(path);
  for (int i = 0; i < 200'000; ++i)
    text << words[random.below(words.size())] << (i % 12 == 11 ? '\n' : ' ');
}

// What is trained, and beside whom.
struct Way {
  std::string name;    // of the figures
  std::string number;  // fp32 or bf16
  std::string module;  // of bench/peers/pytorch/module.py; empty: our Llama
  std::vector<std::string> peers;
};

class Comparison {
 public:
  Comparison(std::filesystem::path folder, std::optional<std::string> python, int steps)
      : folder_(std::move(folder)), python_(std::move(python)), steps_(steps) {
    write_corpus(folder_ / "corpus.txt");
  }

  bool run(bool json, const Way& way, int rounds) {
    std::vector<std::unique_ptr<PeerProcess>> peers;
    for (const std::string& peer : python_ ? way.peers : std::vector<std::string>()) {
      fmt::print(stderr, "{}: warming up PyTorch, {}\n", way.name, peer);
      peers.push_back(start(peer));
      if (!peers.back()->ask("time 3")) return false;  // compiles
      if (way.module.empty() && !peer.ends_with("limit") && !same_losses(way, *peers.back()))
        return false;
    }
    std::vector<double> ours;
    std::vector<std::vector<double>> theirs(peers.size()), ratios(peers.size());
    for (int round = 0; round < rounds; ++round) {
      for (const bool own : {round % 2 == 0, round % 2 != 0}) {
        if (own) {
          const auto rate = own_rate(way);
          if (!rate) return false;
          ours.push_back(*rate);
          continue;
        }
        for (std::size_t i = 0; i < peers.size(); ++i) {
          const auto seconds = peers[i]->ask(fmt::format("time {}", steps_ - steps_warm));
          if (!seconds) return false;
          theirs[i].push_back(kTokens / seconds->get<double>());
        }
      }
      for (std::size_t i = 0; i < peers.size(); ++i)
        ratios[i].push_back(ours.back() / theirs[i].back());
      std::string rates = fmt::format("Tesón {:.0f}", ours.back());
      for (std::size_t i = 0; i < peers.size(); ++i)
        rates += fmt::format(", {} {:.0f}", way.peers[i], theirs[i].back());
      fmt::print(stderr, "{}: round {} of {}: {} tokens/s\n", way.name, round + 1, rounds, rates);
    }
    print(json, way, ours, theirs, ratios);
    return true;
  }

 private:
  std::unique_ptr<PeerProcess> start(const std::string& peer) const {
    return std::make_unique<PeerProcess>(std::vector<std::string>{
        *python_, "-W", "ignore", TESON_BENCH_PEERS "/pytorch/run.py", peer, "2",
        std::to_string(kTokens / kLength), std::to_string(kLength), std::to_string(kVocabulary)});
  }

  static void print(bool json, const Way& way, const std::vector<double>& ours,
                    const std::vector<std::vector<double>>& theirs,
                    const std::vector<std::vector<double>>& ratios) {
    const std::string name = way.name + ".tokens_per_s";
    std::size_t best = theirs.size();
    for (std::size_t i = 0; i < theirs.size(); ++i) {
      if (way.peers[i].ends_with("limit")) {
        print_figure(json, way.name + ".of_limit", quantile_of(ratios[i], 0.5), "");
      } else if (best == theirs.size() ||
                 quantile_of(theirs[i], 0.5) > quantile_of(theirs[best], 0.5)) {
        best = i;
      }
    }
    if (best == theirs.size()) {
      print_figure(json, name, quantile_of(ours, 0.5), "tokens/s");
    } else {
      print_beside(json, name, quantile_of(ours, 0.5), "tokens/s", "pytorch " + way.peers[best],
                   quantile_of(theirs[best], 0.5), quantile_of(ratios[best], 0.5));
      print_figure(json, way.name + ".ratio_min", std::ranges::min(ratios[best]), "");
      print_figure(json, way.name + ".ratio_max", std::ranges::max(ratios[best]), "");
    }
  }

  std::optional<double> own_rate(const Way& way) {
    TrainRun run;
    std::vector<std::string> settings = {fmt::format("data.vocabulary={}", kVocabulary),
                                         "data.corpus=" + (folder_ / "corpus.txt").string(),
                                         "data.prepared=" + (folder_ / "prepared").string(),
                                         fmt::format("batch.sequence_length={}", kLength),
                                         fmt::format("train.steps={}", steps_),
                                         "train.evaluate_batches=0",
                                         "optimizer.clip_norm=1"};
    if (way.module.empty()) {
      // As in configs/first_light.toml.
      settings.insert(settings.end(), {"model.preset=small-3m", "train.compute=" + way.number,
                                       "batch.lanes=8", "batch.sequences=2", "cluster.replicas=2"});
    } else {
      settings.insert(
          settings.end(),
          {fmt::format("model.module={}/pytorch/module.py:{}", TESON_BENCH_PEERS, way.module),
           "model.python=" + *python_, "batch.lanes=1", "batch.sequences=16", "cluster.replicas=1",
           "train.threads=2"});
    }
    const auto ended = run.run(settings);
    if (!ended) {
      fmt::print(stderr, "{}\n", ended.error().message);
      return std::nullopt;
    }
    std::vector<double> seconds;
    for (const auto& line : run.metrics()) {
      if (line["step"] > steps_warm) seconds.push_back(line["seconds"]);
    }
    return kTokens / quantile_of(seconds, 0.5);
  }

  // Five steps of plain gradient descent by the engine that our runs use, and by a peer.
  bool same_losses(const Way& way, PeerProcess& peer) const {
    constexpr float rate = 0.5F;
    const double tolerance = way.number == "fp32" ? 1e-4 : 1e-2;
    job::Config config;
    config.model.preset = "small-3m";
    config.train.engine = job::EngineKind::graph;
    config.train.compute = way.number == "fp32" ? job::Compute::fp32 : job::Compute::bf16;
    const auto engine = engine::llama_engine(config, kVocabulary).value();
    train::test::load(*engine);
    const auto elements = static_cast<std::size_t>(engine->layout().elements);
    const std::filesystem::path weights = folder_ / "weights", question = folder_ / "losses.json";
    std::ofstream(weights, std::ios::binary)
        .write(reinterpret_cast<const char*>(engine->model().master().data()),
               static_cast<std::streamsize>(elements * sizeof(float)));
    nlohmann::json given = {{"weights", weights.string()}, {"elements", elements}, {"rate", rate}};
    for (const train::FlatEntry& entry : engine->layout().entries)
      given["parameters"][entry.name] = entry.offset;
    CounterRandom random({7});
    std::vector<double> losses;
    for (int step = 0; step < 5; ++step) {
      data::Batch batch{.rows = 4, .width = kLength + 1};
      for (std::size_t i = 0; i < batch.rows * batch.width; ++i)
        batch.tokens.push_back(static_cast<std::int64_t>(random.below(kVocabulary / 8)));
      nlohmann::json rows;
      for (std::size_t row = 0; row < batch.rows; ++row) {
        const auto first = batch.tokens.begin() + static_cast<std::ptrdiff_t>(row * batch.width);
        rows.push_back(std::vector<std::int64_t>(first, first + kLength + 1));
      }
      given["tokens"].push_back(std::move(rows));
      std::vector<float> gradient(elements);
      const auto count = static_cast<float>(batch.rows * kLength);
      losses.push_back(train::test::add_gradient(*engine, batch, gradient.data()).value() / count);
      for (std::size_t i = 0; i < elements; ++i)
        engine->model().master().data()[i] -= rate / count * gradient[i];
      train::test::publish(*engine);
    }
    std::ofstream(question) << given;
    const auto theirs = peer.ask("losses " + question.string());
    if (!theirs) return false;
    for (std::size_t i = 0; i < losses.size(); ++i) {
      const double other = (*theirs)[i];
      if (std::abs(losses[i] - other) <= tolerance * other) continue;
      fmt::print(stderr, "{}: the loss of step {} is {}, but PyTorch's {}: not the same work\n",
                 way.name, i + 1, losses[i], other);
      return false;
    }
    return true;
  }

  std::filesystem::path folder_;
  std::optional<std::string> python_;
  int steps_;
};

// Without instructions for it, libtorch takes half a minute for a step in bf16.
bool multiplies_bf16() {
#if defined(__x86_64__)
  return __builtin_cpu_supports("avx512bf16");
#else
  return true;
#endif
}

std::string cpu_name() {
  std::ifstream file("/proc/cpuinfo");
  for (std::string line; std::getline(file, line);) {
    if (line.starts_with("model name")) return line.substr(line.find(':') + 1);
  }
  return " unknown";
}

struct Selection {
  Options options;
  int rounds = 0;  // 0: the default
  std::vector<std::string> jobs;
};

Selection parse_selection(int argc, char** argv) {
  const std::array jobs = {"fp32", "bf16", "module.eager", "module.compiled"};
  Selection chosen;
  for (int i = 1; i < argc; ++i) {
    const std::string_view word = argv[i], value = i + 1 < argc ? argv[i + 1] : "";
    if (word == "--json" || word == "--quick") {
      (word == "--json" ? chosen.options.json : chosen.options.quick) = true;
    } else if (word == "--job" && std::ranges::count(jobs, value) > 0) {
      chosen.jobs.push_back(fmt::format("train.{}", argv[++i]));
    } else if (word == "--rounds" &&
               std::from_chars(value.begin(), value.end(), chosen.rounds).ptr == value.end() &&
               chosen.rounds > 0) {
      ++i;
    } else {
      give_up(
          fmt::format("usage: [--json] [--quick] [--rounds N] [--job {}]…", fmt::join(jobs, "|")));
    }
  }
  if (chosen.rounds == 0) chosen.rounds = chosen.options.quick ? 3 : 9;
  return chosen;
}

}  // namespace

int main(int argc, char** argv) {
  std::signal(SIGPIPE, SIG_IGN);  // of a peer that has died
  const Selection chosen = parse_selection(argc, argv);
  const auto [json, quick] = chosen.options;
  fmt::print(stderr, "CPU:{}\n", cpu_name());
  // Without the torch package of Python our figures stand alone.
  const auto python = output_of(fmt::format("'{}/setup' pytorch", TESON_BENCH_PEERS));
  const TrainRun shared;
  Comparison comparison(shared.folder(), python, quick ? 15 : 40);
  for (const Way& way : {Way{"train.fp32", "fp32", "", {"fp32", "fp32+compile", "fp32+limit"}},
                         Way{"train.bf16", "bf16", "", {"bf16", "bf16+compile", "bf16+limit"}},
                         Way{"train.module.eager", "fp32", "eager", {"fp32"}},
                         Way{"train.module.compiled", "fp32", "compiled", {"fp32+compile"}}}) {
    if (!chosen.jobs.empty() && std::ranges::count(chosen.jobs, way.name) == 0) continue;
    if (!way.module.empty() && !python) break;
    if (way.number == "bf16" && !multiplies_bf16()) continue;
    if (!comparison.run(json, way, chosen.rounds)) return 1;
  }
  return 0;
}
