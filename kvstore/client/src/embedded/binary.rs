//! Search for the program `kvkeepd`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};

/// Environment variable with the path of the program. It has priority over all other places.
pub const KVKEEPD_VARIABLE: &str = "KVKEEP_KVKEEPD";
const NAME: &str = "kvkeepd";

/// Returns the program to start: the file that [`KVKEEPD_VARIABLE`] names, the one near this program (see
/// [`folders_near`]), or the first one on the `PATH`.
pub(super) fn find() -> Result<PathBuf> {
    let named = std::env::var_os(KVKEEPD_VARIABLE).filter(|name| !name.is_empty());
    let own = std::env::current_exe().ok();
    let path = std::env::var_os("PATH");
    find_in(named.as_deref(), own.as_deref(), path.as_deref())
}

fn find_in(named: Option<&OsStr>, own: Option<&Path>, path: Option<&OsStr>) -> Result<PathBuf> {
    if let Some(named) = named {
        // The path must be absolute, because the program runs in another folder.
        let program = std::path::absolute(named).unwrap_or_else(|_| named.into());
        return match program.is_file() {
            true => Ok(program),
            false => Err(Error::config("the file in KVKEEP_KVKEEPD does not exist").with("file", program.display())),
        };
    }
    let beside = own.into_iter().flat_map(folders_near);
    let on_path = path.into_iter().flat_map(std::env::split_paths).filter(|folder| folder.is_absolute());
    let buffers: Vec<PathBuf> = beside.map(Path::to_path_buf).chain(on_path).map(|folder| folder.join(NAME)).collect();
    buffers.iter().find(|program| program.is_file()).cloned().ok_or_else(|| {
        let looked: Vec<_> = buffers.iter().map(|p| p.display().to_string()).collect();
        Error::config(
            "kvkeepd was not found: install it beside this program or on the PATH, or set KVKEEP_KVKEEPD to its path",
        )
        .with("looked_for", looked.join(", "))
    })
}

/// Returns the folder of a program and its parent, where an example of cargo finds the other programs of its build.
/// A test is in `<profile>/build/<package>/<hash>/out`, and finds them in `<profile>`.
fn folders_near(program: &Path) -> Vec<&Path> {
    let folders: Vec<&Path> = program.ancestors().skip(1).collect();
    match folders[..] {
        [out, hash, _, build, profile, ..] if out.ends_with("out") && build.ends_with("build") => {
            vec![out, hash, profile]
        }
        _ => folders.into_iter().take(2).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_named_program_wins_then_the_one_beside_then_the_path() {
        let folder = std::env::temp_dir().join(format!("kvkeep-binary-{}", rand::random::<u32>()));
        let make = |name: &str| {
            let program = folder.join(name);
            std::fs::create_dir_all(program.parent().unwrap()).unwrap();
            std::fs::write(&program, "").unwrap();
            program
        };
        let own = make("debug/deps/test-0123");
        let path = std::env::join_paths([folder.join("empty"), folder.join("bin")]).unwrap();
        let found = |named: Option<&OsStr>| find_in(named, Some(&own), Some(&path));

        let error = found(None).unwrap_err().to_string();
        for buffer in ["debug/deps/kvkeepd", "debug/kvkeepd", "empty/kvkeepd", "bin/kvkeepd"] {
            assert!(error.contains(buffer), "{buffer}: {error}");
        }
        let on_path = make("bin/kvkeepd");
        assert_eq!(found(None).unwrap(), on_path);
        let above = make("debug/kvkeepd");
        assert_eq!(found(None).unwrap(), above);
        let beside = make("debug/deps/kvkeepd");
        assert_eq!(found(None).unwrap(), beside);
        let named = make("elsewhere/server");
        assert_eq!(found(Some(named.as_os_str())).unwrap(), named);
        let error = found(Some(folder.join("nothing").as_os_str())).unwrap_err().to_string();
        assert!(error.contains("KVKEEP_KVKEEPD") && error.contains("nothing"), "{error}");
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn only_a_test_of_cargo_looks_above_its_parent_folder() {
        let near = |program: &'static str| folders_near(Path::new(program));
        let of_a_test = ["/debug/build/app/0123/out", "/debug/build/app/0123", "/debug"];
        assert_eq!(near("/debug/build/app/0123/out/test-0123"), of_a_test.map(Path::new));
        assert_eq!(near("/tmp/some/app/0123/out/app"), ["/tmp/some/app/0123/out", "/tmp/some/app/0123"].map(Path::new));
        assert_eq!(near("/debug/examples/app"), ["/debug/examples", "/debug"].map(Path::new));
        assert_eq!(near("/app"), [Path::new("/")]);
    }
}
