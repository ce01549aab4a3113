//! Reads directives from the arguments of `redis-server`, and from files in the format of redis.conf.

use rangekv_model_redis::script::quoted_words;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Files that include each other end here.
const INCLUDE_DEPTH_MAX: usize = 16;

/// One line of a redis.conf, or one option of the command line.
#[derive(Debug)]
pub(super) struct Directive {
    /// In lower case.
    pub name: String,
    pub values: Vec<Vec<u8>>,
    /// The file and line, or "the command line".
    pub origin: String,
}

impl Directive {
    /// The values, with blanks between them.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.values.join(&b' ')).into_owned()
    }

    /// The only value. The error says that there must be one.
    pub fn value(&self) -> Result<&[u8], String> {
        match &self.values[..] {
            [value] => Ok(value),
            all => Err(format!("it takes one value, not {}", all.len())),
        }
    }

    /// The only value, as a path; `None` = it is empty.
    pub fn path(&self) -> Result<Option<PathBuf>, String> {
        let value = Some(self.value()?).filter(|it| !it.is_empty());
        Ok(value.map(|it| OsString::from_vec(it.to_vec()).into()))
    }
}

/// The directives of `[FILE] [--NAME VALUE…]… [-]`, in the order in which they take effect. `-` is standard input.
pub(super) fn read(arguments: &[OsString]) -> Result<Vec<Directive>, String> {
    let mut words = Vec::from_iter(arguments.iter().cloned().map(OsString::into_vec));
    let (mut all, mut options) = (Vec::new(), Vec::<Directive>::new());
    let mut has_stdin = words.pop_if(|it| it == b"-").is_some();
    if words.first().is_some_and(|it| !it.starts_with(b"--")) {
        match words.remove(0) {
            file if file == b"-" => has_stdin = true,
            file => read_file(OsString::from_vec(file).as_ref(), 0, &mut all)?,
        }
    }
    if has_stdin {
        let mut text = Vec::new();
        let read = std::io::stdin().read_to_end(&mut text);
        read.map_err(|error| format!("standard input: {error}"))?;
        read_lines(&text, "standard input", 0, &mut all)?;
    }
    let origin = "the command line";
    for word in words {
        // A password may begin with two hyphens. Only `--save` may stand alone.
        let lacks_value = |it: &Directive| it.values.is_empty() && it.name != "save";
        match (word.strip_prefix(b"--"), options.last_mut()) {
            (Some(line), last) if !last.as_deref().is_some_and(lacks_value) => {
                let option = parse_line(line, origin)?;
                options.push(option.ok_or("'--' names no directive")?);
            }
            (_, Some(last)) => last.values.push(word),
            (_, None) => {
                let word = String::from_utf8_lossy(&word);
                return Err(format!("'{word}' follows the file; expected --NAME VALUE"));
            }
        }
    }
    for option in options {
        add(option, 0, &mut all)?;
    }
    // The lines of an ACL file are directives, too. Redis reads it last.
    let acl_file = all.extract_if(.., |it| it.name == "aclfile").last();
    acl_file.map_or(Ok(()), |it| include(&it, 0, &mut all))?;
    Ok(all)
}

fn read_file(path: &Path, depth: usize, all: &mut Vec<Directive>) -> Result<(), String> {
    let name = path.display().to_string();
    if depth > INCLUDE_DEPTH_MAX {
        return Err(format!("{name} includes itself"));
    }
    let text = std::fs::read(path).map_err(|error| format!("{name}: {error}"))?;
    read_lines(&text, &name, depth, all)
}

fn read_lines(
    text: &[u8],
    name: &str,
    depth: usize,
    all: &mut Vec<Directive>,
) -> Result<(), String> {
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    for (number, line) in (1..).zip(lines).filter(|it| !it.1.starts_with(b"#")) {
        if let Some(directive) = parse_line(line, &format!("{name}, line {number}"))? {
            add(directive, depth, all)?;
        }
    }
    Ok(())
}

/// `None` = the line is empty.
fn parse_line(line: &[u8], origin: &str) -> Result<Option<Directive>, String> {
    let mut words = Vec::new();
    let split = quoted_words::split(&line.to_vec().into(), &mut words);
    split.map_err(|_| format!("{origin}: a quote is not closed"))?;
    Ok(words.split_first().map(|(name, values)| Directive {
        name: String::from_utf8_lossy(name).to_ascii_lowercase(),
        values: values.iter().map(|it| it.to_vec()).collect(),
        origin: origin.into(),
    }))
}

/// Where relative paths begin after `earlier`.
fn working_dir(earlier: &[Directive]) -> Result<PathBuf, String> {
    let last = earlier.iter().rfind(|it| it.name == "dir");
    Ok(last.map_or(Ok(None), Directive::path)?.unwrap_or_default())
}

/// Adds a directive, or those of the file that it includes.
fn add(directive: Directive, depth: usize, all: &mut Vec<Directive>) -> Result<(), String> {
    if directive.name == "include" {
        return include(&directive, depth, all);
    }
    all.push(directive);
    Ok(())
}

fn include(directive: &Directive, depth: usize, all: &mut Vec<Directive>) -> Result<(), String> {
    let Directive { name, origin, .. } = directive;
    match directive
        .path()
        .map_err(|why| format!("{origin}: '{name}': {why}"))?
    {
        Some(path) => read_file(&working_dir(all)?.join(path), depth + 1, all),
        None => Ok(()),
    }
}
