#pragma once

#include <cstdint>
#include <set>
#include <string>
#include <vector>

namespace teson::data {

/// What reading a corpus has shown besides its documents. The manifest keeps it.
struct Findings {
  /// Something to tell the user about `count` records, of which the first is at `place`.
  struct Note {
    std::string text;
    std::string place;
    std::uint64_t count = 1;
    bool warning = false;
    bool operator==(const Note&) const = default;
  };
  std::vector<Note> notes;
  std::string chat_template;          ///< the built-in one, if the model had none and needed it
  std::set<std::string> stop_tokens;  ///< the names of those that end answers and texts

  /// Notes with the same text are counted together.
  void add(Note note) {
    for (Note& known : notes) {
      if (known.text != note.text) continue;
      known.count += note.count;
      return;
    }
    notes.push_back(std::move(note));
  }
  bool operator==(const Findings&) const = default;
};

}  // namespace teson::data
