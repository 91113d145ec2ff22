//! `PeersService` for users in gateway custody: online peers, publications and messages.

use coffer_client::{
    ClientError, Inbox, Incoming, Message, MessageFilter, NoProgress, Outgoing, PeerEvents,
    PublishOptions, Published,
};
use coffer_proto::v1 as pb;
use coffer_service::grpc::status::{Reason, status};
use tonic::{Code, Request, Response, Status};

use super::convert::{invalid, kind, remote_path, timestamp_ms, user_name, verification_failures};
use super::paging::page_by_path;
use super::{Call, Files, page_size};

fn item(item: Published) -> pb::PublishedItem {
    pb::PublishedItem {
        path: item.path.exact(),
        user: item.user.to_string(),
        kind: kind(item.kind).into(),
        about: item.about,
        bytes: item.bytes,
        files: item.files,
        downloads: item.downloads,
    }
}

fn message(message: Message) -> pb::Message {
    let (content, name, file_kind, bytes) = match message.content {
        Incoming::Text(text) => {
            (pb::message::Content::Text(text), String::new(), pb::FileKind::Unspecified, 0)
        }
        Incoming::File { path, name, kind: sent, bytes } => {
            (pb::message::Content::Path(path.exact()), name.as_str().to_owned(), kind(sent), bytes)
        }
    };
    let ms = u64::try_from(message.time_ns / 1_000_000).unwrap_or_default();
    pb::Message {
        from: message.from.to_string(),
        number: message.number,
        time: Some(timestamp_ms(ms)),
        name,
        bytes,
        content: Some(content),
        group: message.group.map(|group| group.to_string()).unwrap_or_default(),
        kind: file_kind.into(),
        unread: !message.is_read,
        to: String::new(),
    }
}

impl Files {
    pub async fn list_peers(
        &self,
        request: Request<pb::ListPeersRequest>,
    ) -> Result<Response<pb::ListPeersResponse>, Status> {
        let call = self.admit(request).await?;
        let page = call.session.peers_page(call.message).await;
        page.map(Response::new).map_err(|error| self.refused(&call.hash, &error))
    }

    pub async fn watch_peers(
        &self,
        request: Request<pb::WatchPeersRequest>,
    ) -> Result<Response<PeerEvents>, Status> {
        let call = self.admit(request).await?;
        let events = call.session.watch_peers(call.message.messages_only).await;
        Ok(Response::new(events.map_err(|error| self.refused(&call.hash, &error))?))
    }

    pub async fn publish(
        &self,
        request: Request<pb::PublishRequest>,
    ) -> Result<Response<pb::PublishResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let path = remote_path(&message.path)?;
        let about = Some(message.about).filter(|about| message.clear_about || !about.is_empty());
        let options = PublishOptions { about, moves: message.r#move, replace: message.replace };
        let preview = session.preview_publish(&path, &options).await.map_err(|error| match error {
            ClientError::Exists { .. } => {
                let text = "a different item is published under this name; set `replace` to replace it";
                status(Code::AlreadyExists, Reason::FileExists, text, &[])
            }
            error => self.refused(&hash, &error),
        })?;
        let path = if message.names_only {
            String::new()
        } else {
            let published = session.publish(&path, &options, &NoProgress).await;
            let rule = "your directory `public` must not be shared with individual users";
            published.map_err(|error| self.rejected_by(&hash, &error, rule))?.exact()
        };
        Ok(Response::new(pb::PublishResponse {
            path,
            names: Vec::from_iter(preview.visible),
            removed: Vec::from_iter(preview.removed),
            added: Vec::from_iter(preview.added),
            restricted: Vec::from_iter(preview.restricted),
        }))
    }

    pub async fn unpublish(
        &self,
        request: Request<pb::UnpublishRequest>,
    ) -> Result<Response<pb::UnpublishResponse>, Status> {
        let call = self.admit(request).await?;
        let result = call.session.unpublish(&call.message.path).await;
        result.map_err(|error| self.refused(&call.hash, &error))?;
        Ok(Response::new(pb::UnpublishResponse {}))
    }

    pub async fn search(
        &self,
        request: Request<pb::SearchRequest>,
    ) -> Result<Response<pb::SearchResponse>, Status> {
        let call = self.admit(request).await?;
        let session = call.session.tolerant();
        let found = session.search(&call.message.words).await;
        let found = found.map_err(|error| self.refused(&call.hash, &error))?;
        let (size, token) = (page_size(call.message.page_size), &call.message.page_token);
        let (found, next_page_token) = page_by_path(found, |item| &item.path, size, token)?;
        let items = found.into_iter().map(item).collect();
        Ok(Response::new(pb::SearchResponse {
            items,
            next_page_token,
            verification_failures: verification_failures(&session),
        }))
    }

    pub async fn send_message(
        &self,
        request: Request<pb::SendMessageRequest>,
    ) -> Result<Response<pb::SendMessageResponse>, Status> {
        use pb::send_message_request::Content;
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let to_status = |error: ClientError| self.refused(&hash, &error);
        let to = user_name(&message.to)?;
        let path;
        let mut restricted = Vec::new();
        let what = match &message.content {
            Some(Content::Text(text)) => Outgoing::Text(text),
            Some(Content::Path(text)) => {
                path = remote_path(text)?;
                restricted.extend(session.restricted_content(&path).await.map_err(to_status)?);
                if message.recursive {
                    Outgoing::StoredTree(&path)
                } else {
                    Outgoing::Stored(&path)
                }
            }
            None => return Err(invalid(Reason::ArgumentInvalid, "specify `text` or `path`")),
        };
        let number = match message.dry_run {
            true => 0,
            false => session.send(&to, what, &NoProgress).await.map_err(to_status)?,
        };
        Ok(Response::new(pb::SendMessageResponse { number, restricted }))
    }

    pub async fn mark_read(
        &self,
        request: Request<pb::MarkReadRequest>,
    ) -> Result<Response<pb::MarkReadResponse>, Status> {
        let Call { hash, session, permit: _permit, message } = self.admit(request).await?;
        let group = Some(&message.group[..])
            .filter(|group| !group.is_empty())
            .map(user_name)
            .transpose()?;
        let marked = session
            .tolerant()
            .mark_read(&user_name(&message.from)?, group.as_ref(), message.number)
            .await;
        marked.map_err(|error| self.refused(&hash, &error))?;
        Ok(Response::new(pb::MarkReadResponse {}))
    }

    pub async fn list_messages(
        &self,
        request: Request<pb::ListMessagesRequest>,
    ) -> Result<Response<pb::ListMessagesResponse>, Status> {
        let call = self.admit(request).await?;
        let wanted = if call.message.all { MessageFilter::All } else { MessageFilter::New };
        let from = Some(&call.message.from[..]).filter(|from| !from.is_empty());
        let wanted = wanted.sent_by(from.map(user_name).transpose()?);
        let session = call.session.tolerant();
        let inbox = match (call.message.sent, from) {
            (false, _) => session.inbox(&wanted).await,
            (true, None) => session.sent_messages().await,
            (true, Some(_)) => {
                return Err(invalid(Reason::ArgumentInvalid, "specify `sent` or `from`, not both"));
            }
        };
        let Inbox { messages, unknown, has_more: more, .. } =
            inbox.map_err(|error| self.refused(&call.hash, &error))?;
        let unknown = unknown.into_iter().map(|(name, count)| (name.to_string(), count)).collect();
        let mut messages: Vec<_> = messages.into_iter().map(message).collect();
        if call.message.sent {
            messages.iter_mut().for_each(|it| it.to = std::mem::take(&mut it.group));
        }
        Ok(Response::new(pb::ListMessagesResponse {
            messages,
            unknown,
            more,
            verification_failures: verification_failures(&session),
        }))
    }
}
