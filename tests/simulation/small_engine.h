#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "teson/job/config.h"
#include "teson/train/engine.h"

namespace teson::simulation {

/// A model of a few numbers. Its gradients are whole numbers that depend on samples and weights, so
/// that their sums are exact, in whatever order they are added.
class SmallEngine final : public train::Engine {
 public:
  /// `work`: called in each pass, with the number of steps before its own. Takes the time that a
  /// pass takes.
  using Work = std::function<void(std::uint64_t steps)>;
  /// `miscomputes`: called likewise; whether the pass gets its gradient wrong.
  using Miscomputes = std::function<bool(std::uint64_t steps)>;
  explicit SmallEngine(Work work, Miscomputes miscomputes = {});

  std::string execution_class() const override { return "small"; }
  const train::FlatLayout& layout() const override { return layout_; }
  float* weights() override { return weights_.data(); }
  void publish(std::int64_t, std::int64_t) override {}
  Result<float> add_gradient(const data::Batch& batch, float* gradient) override;
  /// Reports one parameter before `work`, and pauses between the others.
  Result<float> add_and_report_gradient(const data::Batch& batch, float* gradient,
                                        train::GradientListener& listener) override;
  Result<float> loss(const data::Batch& batch) override;
  Result<void> orthogonalize(float* matrix, std::int64_t rows, std::int64_t columns) override;
  void parallel_for(std::int64_t count,
                    const std::function<void(std::int64_t, std::int64_t)>& work) override {
    work(0, count);
  }

 private:
  void add_to(const train::FlatEntry& entry, const data::Batch& batch, float* gradient) const;

  Work work_;
  Miscomputes miscomputes_;
  train::FlatLayout layout_;
  std::vector<float> weights_;
};

/// What the weights of a run come to, as RunEnd::weights_sha256, if each step's gradient is the
/// mean over these lanes. Worked out sample by sample, without any of the code that trains. For
/// gradient descent with momentum at a constant rate, without decay and clipping, and lanes of one
/// token.
std::string weights_sha256(const job::Config& config,
                           const std::vector<std::vector<int>>& lanes_of_steps);

}  // namespace teson::simulation
