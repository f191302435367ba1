//! Bundles the web console with npm, and lists its files, so that the program embeds them. Only this crate has them,
//! so a change of the console compiles nothing else.
//!
//! Without Node.js, npm or the console's libraries, the program is built without the console, and cargo shows a
//! warning. The variable `MERIDIAN_CONSOLE_REQUIRED`, which `make` sets, turns that warning into an error.
//!
//! Invariant: only `OUT_DIR` is written to. The sources may be read-only, or a checkout that cargo owns.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fmt, fs, io};

const CONSOLE: &str = "gateways/console";
const LOCK_FILE: &str = "package-lock.json";
/// What the bundler reads besides the folder `src`.
const SETTINGS: [&str; 5] = [".npmrc", "bundle.js", "package.json", LOCK_FILE, "tsconfig.json"];
/// `make check` writes this file again and again, and the bundle does not depend on it.
const GENERATED_TYPES: &str = "src/api/openapi.d.ts";
const NODE_VERSION_MIN: u32 = 18;

/// Why a tool did not do its work.
#[derive(Debug)]
enum ToolError {
    NotStarted { program: &'static str, cause: io::Error },
    Failed { command: String, output: String },
    OldNode { version: String },
}

impl fmt::Display for ToolError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotStarted { program, cause } => write!(formatter, "`{program}` can't be started: {cause}"),
            Self::Failed { command, output } => write!(formatter, "`{command}` failed:\n{output}"),
            Self::OldNode { version } => write!(formatter, "Node.js {version} is too old"),
        }
    }
}

impl Error for ToolError {}

fn main() -> ExitCode {
    match embed_console() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("The web console can't be built: {error}");
            ExitCode::FAILURE
        }
    }
}

fn embed_console() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    let work = out.join("console");
    copy_sources(&work)?;
    let mut entries = Vec::new();
    match install_libraries(&work) {
        Ok(()) => {
            run("node", &["bundle.js"], &work)?;
            for file in fs::read_dir(work.join("dist"))? {
                let file = file?;
                entries.push(format!("({:?}, include_bytes!({:?})),", file.file_name(), file.path()));
            }
        }
        Err(error) if env::var_os("MERIDIAN_CONSOLE_REQUIRED").is_some() => return Err(error.into()),
        Err(error) => warn_of_missing_console(&error, &out),
    }
    entries.sort();
    Ok(fs::write(out.join("console.rs"), format!("&[{}]", entries.concat()))?)
}

fn warn_of_missing_console(error: &ToolError, out: &Path) {
    for line in format!("The program is built without its web console, because {error}").lines() {
        println!("cargo::warning={line}");
    }
    println!("cargo::warning=The console needs Node.js {NODE_VERSION_MIN} or newer, npm and access to npm's registry.");
    // Cargo can't watch for an installation of npm. A file that never exists makes each build look again.
    println!("cargo::rerun-if-changed={}", out.join("never-written").display());
}

/// Replaces the sources in `work`, and keeps the libraries that are installed there.
fn copy_sources(work: &Path) -> io::Result<()> {
    if work.join("src").exists() {
        fs::remove_dir_all(work.join("src"))?;
    }
    let mut pending: Vec<PathBuf> = SETTINGS.iter().chain(&["src"]).map(PathBuf::from).collect();
    while let Some(name) = pending.pop() {
        let source = Path::new(CONSOLE).join(&name);
        if source.is_dir() {
            fs::create_dir_all(work.join(&name))?;
            for entry in fs::read_dir(&source)? {
                pending.push(name.join(entry?.file_name()));
            }
        } else if name != Path::new(GENERATED_TYPES) {
            println!("cargo::rerun-if-changed={}", source.display());
            // `fs::copy` would keep a read-only mode, and the next build could not replace the copy.
            fs::write(work.join(&name), fs::read(&source)?)?;
        }
    }
    Ok(())
}

/// Installs the libraries of the lock file, unless an earlier build has done so.
fn install_libraries(work: &Path) -> Result<(), ToolError> {
    let version = run("node", &["--version"], work)?;
    let major = version.trim_start_matches('v').split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < NODE_VERSION_MIN) {
        return Err(ToolError::OldNode { version });
    }
    let lock_file = work.join(LOCK_FILE);
    let installed = work.join("node_modules/.installed");
    if fs::read(&installed).is_ok_and(|known| fs::read(&lock_file).is_ok_and(|wanted| known == wanted)) {
        return Ok(());
    }
    run("npm", &["ci", "--omit=dev", "--prefer-offline", "--loglevel=error", "--no-update-notifier"], work)?;
    // Without this record, the next build only installs them again.
    let _ = fs::copy(lock_file, installed);
    Ok(())
}

/// Returns what the program prints.
fn run(program: &'static str, arguments: &[&str], folder: &Path) -> Result<String, ToolError> {
    let done = Command::new(program).args(arguments).current_dir(folder).output();
    let done = done.map_err(|cause| ToolError::NotStarted { program, cause })?;
    if !done.status.success() {
        let command = format!("{program} {}", arguments.join(" "));
        return Err(ToolError::Failed { command, output: String::from_utf8_lossy(&done.stderr).trim().to_owned() });
    }
    Ok(String::from_utf8_lossy(&done.stdout).trim().to_owned())
}
