#!/usr/bin/env bash
# build.sh CHECKOUT PYTHON OUT: builds the mock for that Python's CUDA build of torch.
set -euo pipefail
here=$(dirname "$(realpath "$0")") checkout=$(realpath "$1") out=$(realpath -m "$3")
packages=$("$2" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
torch=$packages/torch
mkdir -p "$out"
cd "$out"
for name in runtime operators nccl cudnn; do
  sources=("$here/$name.cpp" "$here/mock.h" "$checkout/tests/test_device" "$torch/version.py")
  [[ -e $name.o && -z $(find "${sources[@]}" -newer "$name.o") ]] ||
    c++ -std=gnu++20 -O1 -fPIC -DFMT_HEADER_ONLY -I"$checkout" -isystem "$torch/include" \
      -isystem "$packages/nvidia/cu13/include" -isystem "$packages/nvidia/cudnn/include" -c "$here/$name.cpp"
done

# Whatever else torch imports from the runtime and its libraries gets one of three bodies.
{
  echo 'int mock_nothing(), mock_product(), mock_missing();'
  {
    nm -Du "$torch"/lib/lib{c10_cuda,torch_cuda,torch_python}.so | sed 's/.* //; s/@.*//' |
      grep -E '^(cuda[A-Z]|cublas)' | grep -vE 'GetError|GetVersion'
    printf '%s\n' {cufft,cusparse,cusolverDn}Create cuModule{LoadData,GetFunction,Unload} cuLaunchKernel
    printf '%s\n' cuCtx{Get,Set}Limit cuDriverGetVersion cuFuncSet{Attribute,CacheConfig} cu{Func,Pointer}GetAttribute
    printf '%s\n' cuCtxGetDevice cuStreamIsCapturing
  } | sort -u | while read -r name; do
    case $name in
      cublas*[gG]em[mv]* | cublas*[dD]ot* | cublasLtMatmul) body=product ;;
      cublas*) body=nothing ;;
      *) body=missing ;;
    esac
    echo "__attribute__((weak)) int $name() { return mock_$body(); }"
  done
  echo 'const char* cudnnGetErrorString() { return "not in the mock"; } void cudnnGetLastErrorString() {}'
  # teson-worker links the real NCCL and NVTX, which would precede the stand-ins. These pass on any arguments.
  echo '#include <dlfcn.h>'
  echo 'typedef struct { char bytes[128]; } Id;'
  for name in nccl{GetUniqueId,Comm{InitRankConfig,GetAsyncError,Abort},Group{Start,End},Send,Recv,AllGather,Broadcast} nvtxRange{PushA,Pop} \
    cudnn{GetVersion,Create,SetStream,Backend{{Create,Destroy}Descriptor,{Set,Get}Attribute,Finalize,Execute}}; do
    echo "int $name(long a, long b, long c, long d, long e, long f, Id id) {
      static __typeof__($name)* call;
      if (!call) call = dlsym(dlopen(\"libmock_operators.so\", RTLD_NOW), \"${name/#cudnn/mock_cudnn}\");
      return call(a, b, c, d, e, f, id);
    }"
  done
} | cc -x c -O1 -fPIC -fexceptions -c - -o rest.o
link=(-shared -L"$torch/lib" "-Wl,-rpath,$torch/lib:$out")
c++ runtime.o rest.o "${link[@]}" -lc10 -Wl,-soname,libcuda.so.1 -o libcuda.so.1
c++ operators.o nccl.o cudnn.o libcuda.so.1 "${link[@]}" -lc10 -ltorch_cpu -o libmock_operators.so
ln -sf libcuda.so.1 libnvidia-ml.so.1
c++ -std=gnu++20 -O1 -fPIC -shared -isystem "$packages/nvidia/cu13/include" \
  "$here/blocking_nccl.cpp" libcuda.so.1 "-Wl,-rpath,$out" -o libblocking_nccl.so
