//! `/runbooks/{check}`: the runbook of a health check as a page, for clusters that don't reach the manual.

use super::file_response;
use crate::http::answer::HttpError;
use axum::extract::Path;
use axum::http::HeaderMap;
use axum::response::Response;
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd, html};
use rangekv_node::health::checks::{self, HealthCheckSpec};

/// `GET /runbooks/{check}`
pub async fn show(Path(name): Path<String>, headers: HeaderMap) -> Result<Response, HttpError> {
    let check = find(&name).ok_or_else(|| {
        let known = Vec::from_iter(checks::ALL.iter().map(|it| it.name)).join(", ");
        HttpError::NotFound(format!("{name:?} is no health check; there are {known}"))
    })?;
    let page = include_str!("runbook.html").replace("{check}", check.name);
    let page = page.replace("{runbook}", &render(check.runbook));
    Ok(file_response(super::INDEX.content_type, &page, &headers))
}

fn find(name: &str) -> Option<&'static HealthCheckSpec> {
    checks::ALL.iter().copied().find(|it| it.name == name)
}

/// Links to other runbooks lead to this port. Other pages of the manual are only named.
fn render(markdown: &str) -> String {
    let (mut page, mut link_end) = (String::new(), String::new());
    let events = Parser::new_ext(markdown, Options::ENABLE_TABLES).map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. }) => {
            let path = dest_url
                .split('#')
                .next()
                .unwrap_or_default()
                .trim_start_matches("../");
            let check = path
                .rsplit('/')
                .next()
                .and_then(|it| find(it.strip_suffix(".md")?));
            link_end = match check {
                Some(_) => "</a>".into(),
                None if path.is_empty() => String::new(),
                None => format!(" <small>(in the manual: {path})</small>"),
            };
            let start = check.map(|it| format!("<a href=\"/runbooks/{}\">", it.name));
            Event::InlineHtml(start.unwrap_or_default().into())
        }
        Event::End(TagEnd::Link) => Event::InlineHtml(std::mem::take(&mut link_end).into()),
        other => other,
    });
    html::push_html(&mut page, events);
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runbook_links_only_to_what_the_node_serves() {
        assert_eq!(
            render("[a](../urgent/store-down.md#steps), [b](../../guides/restore.md), [c](#below)"),
            "<p><a href=\"/runbooks/store-down\">a</a>, b <small>(in the manual: guides/restore.md)</small>, c</p>\n"
        );
        for check in checks::ALL {
            let title = format!("<h1>{}</h1>", check.name);
            assert!(render(check.runbook).starts_with(&title), "{title}");
        }
    }
}
