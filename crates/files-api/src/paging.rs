//! Pagination of listings that are computed in full and ordered by path. A page token is the last path of the previous
//! page.

use coffer_client::ClientError;
use coffer_model::name::RemotePath;
use tonic::Status;

use super::convert::error_status;

/// Returns up to `size` items after `token`, and the next token. Items with the same path stay on one page, even beyond `size`.
pub(super) fn page_by_path<T>(
    mut items: Vec<T>,
    path: fn(&T) -> &RemotePath,
    size: u32,
    token: &str,
) -> Result<(Vec<T>, String), Status> {
    if !token.is_empty() && !token.parse().is_ok_and(|it: RemotePath| it.home().is_some()) {
        return Err(error_status(&ClientError::WrongPageToken));
    }
    items.retain(|item| path(item).exact().as_str() > token);
    items.sort_by_cached_key(|item| path(item).exact());
    let size = usize::try_from(size.max(1)).unwrap_or(usize::MAX);
    let Some(end) = (size..items.len()).find(|end| path(&items[*end]) != path(&items[end - 1]))
    else {
        return Ok((items, String::new()));
    };
    let next = path(&items[end - 1]).exact();
    items.truncate(end);
    Ok((items, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_return_each_item_once() {
        let path = |name| format!("/alice/{name}").parse::<RemotePath>().unwrap();
        let all = ["c", "b", "a b", "a", "b", "a.d"].map(path);
        for size in 1..=7 {
            let (mut found, mut token) = (Vec::new(), String::new());
            for _ in 0..all.len() {
                let (items, next) = page_by_path(all.to_vec(), |it| it, size, &token).unwrap();
                found.extend(items);
                token = next;
                if token.is_empty() {
                    break;
                }
            }
            assert_eq!(found, ["a", "a b", "a.d", "b", "b", "c"].map(path));
        }
    }
}
