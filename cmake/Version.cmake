# A script that writes OUTPUT, the source with the text of `teson --version`, unless it is up to date.
# Without git, or in an unpacked archive, which may lie in another project's repository, the text is only VERSION.
if(EXISTS "${SOURCE}/.git")
  execute_process(COMMAND git -C "${SOURCE}" rev-parse --short=8 HEAD OUTPUT_VARIABLE commit OUTPUT_STRIP_TRAILING_WHITESPACE ERROR_QUIET)
endif()
if(commit MATCHES "^[0-9a-f]+$")
  string(APPEND VERSION " (${commit})")
endif()
file(CONFIGURE OUTPUT "${OUTPUT}" CONTENT "namespace teson::apps { extern const char* const version_text = \"${VERSION}\"; }\n")
