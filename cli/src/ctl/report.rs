//! `rangekv ctl report`: one archive with all that a bug report needs.
//!
//! A node that does not answer gets a file that says so. The report is most wanted when something is down.

use super::table::{self, StoreNameMap};
use flate2::write::GzEncoder;
use futures::future::join_all;
use rangekv_node::admin::wire::{ClusterOverview, CtlCommand, NodeDiagnostics};
use std::io;
use std::path::{Path, PathBuf};

/// Gathers the files, and writes them to `path`. `ask` asks the cluster. Returns the archive's path, and the nodes that have not answered.
pub async fn write<F>(
    path: Option<&Path>,
    overview_json: &str,
    ask: impl Fn(CtlCommand) -> F,
) -> Result<(PathBuf, Vec<String>), String>
where
    F: Future<Output = Result<String, String>>,
{
    let unexpected =
        |error: serde_json::Error| format!("the store's answer is not understood: {error}");
    let overview: ClusterOverview = serde_json::from_str(overview_json).map_err(unexpected)?;
    let stores = Vec::from_iter(overview.status.present_stores());
    let names = StoreNameMap::from_iter(stores.iter().map(|it| (it.id, it.name.clone())));
    let settings = serde_json::to_string(&overview.settings).map_err(unexpected)?;
    let status = table::render(&CtlCommand::Overview, overview_json, &names).map_err(unexpected)?;
    let settings = table::render(&CtlCommand::ConfigList, &settings, &names).map_err(unexpected)?;
    let pretty = serde_json::to_string_pretty(&overview).map_err(unexpected)?;
    let mut files = vec![
        ("status.txt".to_owned(), status),
        ("settings.txt".into(), settings),
        ("overview.json".into(), pretty),
        ask(CtlCommand::Timeline).await.map_or_else(
            |why| ("timeline.error".into(), why),
            |json| ("timeline.json".into(), json),
        ),
    ];
    match ask(CtlCommand::HealthHistory).await {
        Ok(json) => {
            let text =
                table::render(&CtlCommand::HealthHistory, &json, &names).map_err(unexpected)?;
            files.extend([("history.txt".into(), text), ("history.json".into(), json)]);
        }
        Err(why) => files.push(("history.error".into(), why)),
    }
    let report_of = |store| ask(CtlCommand::NodeReport { store });
    let reports = join_all(stores.iter().map(|it| report_of(it.id))).await;
    let mut missing = Vec::new();
    for (store, report) in stores.iter().zip(reports) {
        let is_special = |it: char| !it.is_ascii_alphanumeric();
        let folder = format!("{}-{}", store.id, store.name.replace(is_special, "_"));
        match report
            .and_then(|json| serde_json::from_str::<NodeDiagnostics>(&json).map_err(unexpected))
        {
            Ok(report) => {
                files.push((format!("{folder}/about.txt"), report.about));
                files.push((format!("{folder}/log.txt"), report.log));
                files.push((format!("{folder}/metrics.txt"), report.metrics));
            }
            Err(why) => {
                missing.push(format!("{}: {why}", store.name));
                files.push((format!("{folder}/error.txt"), why));
            }
        }
    }
    if missing.len() == stores.len() && !missing.is_empty() {
        return Err(missing.join("; "));
    }
    let time = chrono::Utc::now().format("%Y%m%dT%H%M%SZ");
    let name = format!("rangekv-report-{time}");
    let path = path.map_or_else(|| format!("{name}.tar.gz").into(), Path::to_owned);
    let written = pack(&name, &files).and_then(|archive| std::fs::write(&path, archive));
    written.map_err(|error| format!("'{}': {error}", path.display()))?;
    Ok((path, missing))
}

fn pack(folder: &str, files: &[(String, String)]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(rangekv_runtime::clock::wall_ms() / 1_000);
        archive.append_data(&mut header, format!("{folder}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
