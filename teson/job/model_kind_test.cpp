#include "teson/job/model_kind.h"

#include <algorithm>
#include <array>
#include <filesystem>
#include <map>
#include <sstream>
#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "teson/base/enum_name.h"
#include "teson/base/file.h"

namespace teson::job {
namespace {

using Sets = std::vector<std::string>;
using FeatureTable = std::map<std::string, std::vector<std::string>>;

constexpr std::string_view table_heading =
    "| feature | built-in | C++ module | Python, compiled | Python, hooks |";

// A job for each column under that heading.
std::array<Sets, 4> jobs_by_column() {
  return {{{},
           {"model.module=./program"},
           {"model.module=my.py:Net", "train.route=compiler"},
           {"model.module=my.py:Net", "train.route=hooks"}}};
}

Config job_with(const Sets& sets) {
  return parse_config("", "job.toml", sets).value();
}

// The cells of each row, by its first one without markup.
FeatureTable read_feature_table(const char* page) {
  const std::string text = read_file(std::filesystem::path(TESON_SOURCE_DIR) / page).value();
  std::istringstream lines(text.substr(text.find(table_heading) + table_heading.size() + 1));
  FeatureTable table;
  for (std::string line; std::getline(lines, line) && line.starts_with('|');) {
    if (line.starts_with("|-")) continue;
    std::erase_if(line, [](char letter) { return letter == '`' || letter == '['; });
    std::istringstream row(line.substr(1));
    std::vector<std::string> cells;
    for (std::string cell; std::getline(row, cell, '|');)
      cells.push_back(cell.substr(1, std::min(cell.size() - 1, cell.find(']')) - 1));
    table[cells.front()].assign(cells.begin() + 1, cells.end());
  }
  return table;
}

// What a table would have to say, found by asking about variants of the job.
std::string cell_for(Config config, Feature feature) {
  if (!supports(config, feature)) {
    config.train.init_from = "base";
    return supports(config, feature) ? "via transformers" : "no";
  }
  config.train.engine = EngineKind::debug;
  if (!supports(config, feature)) return "graph engine";
  config.train.engine = EngineKind::eager;
  return supports(config, feature) ? "yes" : "not eager";
}

FeatureTable supported_features() {
  FeatureTable table;
  for (int i = 0; enum_name(static_cast<Feature>(i)) != "unknown"; ++i) {
    const auto feature = static_cast<Feature>(i);
    for (const Sets& sets : jobs_by_column()) {
      table[std::string(to_string(feature))].push_back(cell_for(job_with(sets), feature));
    }
  }
  return table;
}

TEST(ModelKind, follows_from_the_module_and_the_route) {
  using enum ModelKind;
  EXPECT_EQ(model_kind(job_with({})), built_in);
  EXPECT_EQ(model_kind(job_with({"train.init_from=base"})), built_in);
  EXPECT_EQ(model_kind(job_with({"model.module=./program", "train.route=hooks"})), cpp_module);
  EXPECT_EQ(model_kind(job_with({"model.module=my.py:Net"})), python_compiled);
  EXPECT_EQ(model_kind(job_with({"model.module=my.py:Net", "train.route=hooks"})), python_hooks);
  EXPECT_EQ(model_kind(job_with({"model.module=my.py:Net", "train.route=auto"})), python_compiled);
  EXPECT_EQ(model_kind(job_with({"model.module=teson.hf:causal_lm", "train.init_from=base"})),
            python_compiled);
}

TEST(ModelKind, the_manual_lists_what_each_kind_supports) {
  EXPECT_EQ(read_feature_table("docs/reference/features.md"), supported_features());
}

TEST(ModelKind, a_refusal_names_the_key_the_cause_and_the_feature) {
  const std::string cpp = "model.module=./program", python = "model.module=my.py:Net";
  for (const auto& [sets, message] : std::vector<std::pair<Sets, std::string>>{
           {{"lora.rank=4"}, "lora.rank: the built-in model does not support LoRA; set train.init"},
           {{cpp, "data.dataset=my.py:data"}, "data.dataset: a C++ module does not support a loss"},
           {{cpp, "data.document_masking=true"}, "a C++ module does not support SFT and document"},
           {{cpp, "train.generate_tokens=1"}, "a C++ module does not support export and gener"},
           {{python, "train.route=hooks", "cluster.pipeline_parallel=2"},
            "cluster.pipeline_parallel: the hooks route does not support model parallelism"},
           {{python, "train.route=auto", "train.engine=eager", "cluster.context_parallel=2"},
            "train.engine = \"eager\" does not support model parallelism"}}) {
    const auto config = parse_config("", "job.toml", sets);
    ASSERT_FALSE(config) << message;
    EXPECT_THAT(config.error().message, testing::HasSubstr(message));
  }
}

}  // namespace
}  // namespace teson::job
