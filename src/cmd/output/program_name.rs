//! Determines how to invoke this executable, so that printed commands can be copied and run.

use std::path::PathBuf;

/// Returns the path that starts this executable again, also after an upgrade has replaced its file.
pub fn executable() -> PathBuf {
    // The link is only the second choice, because a process that is started through it is named `exe`.
    std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

/// Returns `nomad` if `PATH` resolves that name to this executable, and otherwise the executable's path.
pub fn name() -> String {
    let default_name = "nomad".to_owned();
    let Ok(own) = std::env::current_exe().and_then(|file| file.canonicalize()) else { return default_name };
    let folders = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&folders).map(|folder| folder.join(&default_name)).find(|file| file.is_file());
    if found.and_then(|file| file.canonicalize().ok()).as_ref() == Some(&own) {
        return default_name;
    }
    let cwd = std::env::current_dir().and_then(|folder| folder.canonicalize()).unwrap_or_default();
    match own.strip_prefix(&cwd) {
        // A shell would search `PATH` for a bare file name, so that case gets a `./` prefix.
        Ok(relative) if relative.components().count() > 1 => relative.display().to_string(),
        Ok(relative) => format!("./{}", relative.display()),
        Err(_) => own.display().to_string(),
    }
}
