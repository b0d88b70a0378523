add_library(teson_torchft_without_grpc STATIC without_grpc/server.cpp)
target_link_libraries(teson_torchft_without_grpc PUBLIC teson_base PRIVATE teson::compile)
if(NOT TESON_HAS_GRPC)
  message(STATUS "Building without gRPC: `teson lighthouse` will not serve torchft clients")
  return()
endif()

set(generated ${CMAKE_CURRENT_BINARY_DIR}/generated)
set(lighthouse ${generated}/teson/torchft/lighthouse)
file(MAKE_DIRECTORY ${generated})
add_custom_command(
  OUTPUT ${lighthouse}.pb.cc ${lighthouse}.pb.h ${lighthouse}.grpc.pb.cc ${lighthouse}.grpc.pb.h
  COMMAND protobuf::protoc -I ${PROJECT_SOURCE_DIR} --cpp_out=${generated} --grpc_out=${generated}
          --plugin=protoc-gen-grpc=${TESON_GRPC_CPP_PLUGIN} teson/torchft/lighthouse.proto
  WORKING_DIRECTORY ${PROJECT_SOURCE_DIR}
  DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/lighthouse.proto
  COMMENT "Generating teson/torchft/lighthouse.pb" VERBATIM)

# Generated code keeps its own warnings to itself. absl::synchronization is used by grpc++'s headers, which do not name it.
add_library(teson_torchft_proto STATIC ${lighthouse}.pb.cc ${lighthouse}.grpc.pb.cc)
teson_unity(teson_torchft_proto)
target_compile_options(teson_torchft_proto PRIVATE -O1)
target_include_directories(teson_torchft_proto SYSTEM PUBLIC ${generated})
target_link_libraries(teson_torchft_proto PUBLIC gRPC::grpc++ protobuf::libprotobuf absl::synchronization)
# gRPC brings -pthread. Its macro means nothing to glibc, but would rule out the precompiled headers.
target_compile_options(teson_torchft_proto INTERFACE -U_REENTRANT)

teson_folder(torchft DEPENDS teson_net teson_torchft_proto)
if(TESON_CONDA)
  # conda-forge's Abseil lacks the symbols that its headers use without NDEBUG.
  target_compile_definitions(teson_torchft_proto PRIVATE NDEBUG)
  target_compile_definitions(teson_torchft PRIVATE NDEBUG)
endif()
