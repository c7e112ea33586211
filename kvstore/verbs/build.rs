//! Binds and links rdma-core.
//!
//! By default this is the system's shared library, which loads the providers that are installed. `RDMA_CORE_DIR` names a folder
//! with `include` and `lib` instead, as `ops/deps/rdma-core` makes it, all of whose archives are linked statically.

fn main() {
    println!("cargo:rerun-if-env-changed=RDMA_CORE_DIR");
    #[cfg(feature = "rdma-core")]
    rdma_core::build();
}

#[cfg(feature = "rdma-core")]
mod rdma_core {
    use std::path::{Path, PathBuf};
    use std::{env, fs};

    /// Each needs only those after it.
    const LIBRARIES: [&str; 3] = ["ibverbs", "nl-route-3", "nl-3"];

    pub fn build() {
        let folder = env::var_os("RDMA_CORE_DIR").map(PathBuf::from);
        let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
        bindgen::builder()
            .header_contents("wrapper.h", "#include <infiniband/verbs.h>")
            .clang_args(folder.iter().map(|folder| format!("-I{}/include", folder.display())))
            .allowlist_item("_?ibv_.*|IBV_.*|ib_uverbs_query_port_flags")
            .prepend_enum_name(false)
            .derive_default(true)
            .derive_debug(false)
            .generate_comments(false)
            .generate()
            .expect("RDMA needs rdma-core 32 or newer: install libibverbs-dev or rdma-core-devel")
            .write_to_file(out.join("verbs.rs"))
            .expect("OUT_DIR is writable");
        println!("cargo:rustc-env=RDMA_LIBRARY={}", describe(folder.as_deref()));
        match folder {
            Some(folder) => link_statically(&folder.join("lib")),
            None => println!("cargo:rustc-link-lib=ibverbs"),
        }
    }

    fn describe(folder: Option<&Path>) -> String {
        let Some(folder) = folder else { return "the system's rdma-core".to_owned() };
        let versions = fs::read_to_string(folder.join("versions")).unwrap_or_default();
        let version = versions.lines().find_map(|line| line.strip_prefix("rdma-core="));
        format!("rdma-core {}", version.unwrap_or("of an unknown version"))
    }

    fn link_statically(folder: &Path) {
        println!("cargo:rustc-link-search=native={}", folder.display());
        let mut providers: Vec<_> = fs::read_dir(folder)
            .expect("RDMA_CORE_DIR has a folder `lib`")
            .filter_map(|file| {
                Some(file.ok()?.file_name().to_str()?.strip_prefix("lib")?.strip_suffix(".a")?.to_owned())
            })
            .filter(|name| !LIBRARIES.contains(&name.as_str()))
            .collect();
        providers.sort();
        // A provider announces itself in a constructor, so the linker sees no use of it.
        for provider in providers {
            println!("cargo:rustc-link-lib=static:-bundle,+whole-archive={provider}");
        }
        for library in LIBRARIES {
            println!("cargo:rustc-link-lib=static:-bundle={library}");
        }
    }
}
