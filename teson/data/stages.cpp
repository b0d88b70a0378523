#include "teson/data/stages.h"

#include <algorithm>
#include <sstream>
#include <utility>

#include <fmt/format.h>

#include "teson/data/sampler.h"

namespace teson::data {

Result<Stage> Stage::parse(std::string_view text) {
  Stage stage;
  std::istringstream words{std::string(text)};
  words >> stage.draws >> stage.seed >> stage.next_batch;
  std::uint64_t places = 0;
  char colon = 0;
  for (Part part; words >> part.name >> colon >> part.places && part.places <= block_draws;) {
    stage.parts.push_back(part);
    places += part.places;
  }
  if (places == block_draws && stage.draws <= INT64_MAX && stage.text() == text) return stage;
  return fail(ErrorKind::invalid,
              "data.drawn has the entry \"{}\", which no run has written; leave the key out", text);
}

std::string Stage::text() const {
  std::string text = fmt::format("{} {} {}", draws, seed, next_batch);
  for (const Part& part : parts)
    text += fmt::format(" {}:{}", part.name, part.places);
  return text;
}

Undrawn::Undrawn(std::span<const Stage> stages, std::uint64_t name) {
  for (const Stage& stage : stages) {
    const auto part = std::ranges::find(stage.parts, name, &Stage::Part::name);
    if (part == stage.parts.end()) continue;
    if (stage.parts.size() == 1) {
      take(stage.draws, {});
      continue;
    }
    std::uint64_t first_place = 0;
    for (auto before = stage.parts.begin(); before != part; ++before)
      first_place += before->places;
    const std::uint64_t block = stage.draws / block_draws;
    const Permutation order(block_draws, stage.seed, block);
    std::vector<bool> is_taken(part->places);
    for (std::uint64_t draw = 0; draw < stage.draws % block_draws; ++draw) {
      const std::uint64_t place = order(draw);
      if (place >= first_place && place - first_place < part->places)
        is_taken[place - first_place] = true;
    }
    take(block * part->places, is_taken);
  }
}

std::uint64_t Undrawn::operator[](std::uint64_t index) const {
  return index < scattered_.size() ? scattered_[index] : next_ + (index - scattered_.size());
}

void Undrawn::take(std::uint64_t whole, const std::vector<bool>& is_taken) {
  const std::uint64_t end = std::max<std::uint64_t>(whole + is_taken.size(), scattered_.size());
  std::vector<std::uint64_t> left;
  for (std::uint64_t offset = 0; offset < end - whole; ++offset) {
    if (offset >= is_taken.size() || !is_taken[offset]) left.push_back((*this)[whole + offset]);
  }
  next_ = (*this)[end];
  scattered_ = std::move(left);
}

}  // namespace teson::data
