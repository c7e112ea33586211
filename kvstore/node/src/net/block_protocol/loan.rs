//! Lends slots to a client that copies them itself. Each loan has a socket of its own, which the client holds until its copies have
//! ended. The kernel closes it if the reply is lost or the process dies, so a loan needs neither a time limit nor a release call.

use std::os::fd::OwnedFd;
use std::time::Duration;

use kvkeep_core::{Result, Role};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_proto::v1::part_answer::Answer;
use kvkeep_store::Caller;
use kvkeep_store::loans::{SlotLoan, files_of, memory_of};
use kvkeep_store::reservations::ReservationId;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::api::put::PutKind;
use crate::api::{Api, ApiCall};
use crate::clients::connection::{ClientHello, Via, is_own_user};

/// Limits the descriptors that this process spends on loans. A GPU has at most 16 loans by default.
static SOCKETS: Semaphore = Semaphore::const_new(512);
/// A GPU may finish the copies of a process that has died.
const ORPHANED_COPIES: Duration = Duration::from_secs(1);

/// A reply, and the descriptor that travels beside it.
pub type ReplyWithLoan = (Message, Option<OwnedFd>);

/// Whether a client may write to the arena. Root and the server's user could open its files themselves.
pub fn may_write(hello: &ClientHello) -> bool {
    matches!(hello.via, Via::Unix { uid, .. } if is_own_user(uid)) && hello.role.includes(Role::Write)
}

/// Lists the files of the client's tenant, and notes how much of them its GPU has page-locked.
pub fn list_files(api: &Api, hello: &ClientHello, request: v1::ListFilesRequest) -> v1::ListFilesReply {
    let memory = memory_of(&api.blocks, hello.tenant, request.claim && hello.role.includes(Role::Write));
    api.telemetry.gpu_pinning.report(hello.tenant, request.gpu, request.pinned_bytes, memory.file_bytes);
    let files = files_of(&api.blocks, hello.tenant);
    v1::ListFilesReply { files, writable: may_write(hello), share_bytes: memory.share_bytes }
}

/// A loan whose reply has not been sent yet.
pub struct LoanDraft {
    /// Keeps the memory.
    pub slots: SlotLoan,
    /// The slots that the reply names.
    pub lent: Vec<v1::LentSlot>,
    ours: UnixStream,
    theirs: OwnedFd,
    permit: SemaphorePermit<'static>,
}

impl LoanDraft {
    /// `None`: there is no descriptor to spare, so the parts must be copied.
    pub fn new(api: &Api, caller: Caller, files: &[u64]) -> Option<Self> {
        let permit = SOCKETS.try_acquire().ok()?;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair().ok()?;
        let ours = ours.set_nonblocking(true).and_then(|()| UnixStream::from_std(ours)).ok()?;
        Some(Self {
            slots: SlotLoan::new(&api.blocks, caller, files),
            lent: Vec::new(),
            ours,
            theirs: theirs.into(),
            permit,
        })
    }

    /// Keeps the slots until the holder of the returned descriptor ends the loan.
    pub fn grant(self) -> (v1::Loan, OwnedFd) {
        let Self { mut slots, lent, mut ours, theirs, permit } = self;
        tokio::spawn(async move {
            if ours.read_u8().await.is_err() {
                slots.abandon();
                tokio::time::sleep(ORPHANED_COPIES).await;
            }
            drop((ours, slots, permit));
        });
        (v1::Loan { slots: lent }, theirs)
    }
}

/// Reserves parts, and lends their slots if all of them are in these files. `None`: in any file.
pub async fn reserve(
    api: &Api,
    call: &ApiCall,
    request: v1::ReserveRequest,
    files: Option<Vec<u64>>,
) -> Result<ReplyWithLoan> {
    let reserve = api.reserve(call, request, PutKind::InSteps).await?;
    let files = files.unwrap_or_else(|| files_of(&api.blocks, call.caller.tenant));
    let mut ids = Vec::new();
    let mut items = Vec::new();
    for (item, part) in (0..).zip(&reserve.answers) {
        if let Some(Answer::Slot(slot) | Answer::Upgrade(slot)) = &part.answer {
            ids.push(ReservationId(slot.reservation_id));
            items.extend(matches!(part.answer, Some(Answer::Slot(_))).then_some(item));
        }
    }
    let granted = LoanDraft::new(api, call.caller, &files).map(|mut draft| {
        let lent = items.into_iter().zip(draft.slots.lend_reserved(ids));
        draft.lent = lent.map(|(item, (file, offset))| v1::LentSlot { item, file, offset }).collect();
        draft.grant()
    });
    let (loan, descriptor) = granted.unzip();
    Ok((Message::ReserveOnLoanReply(v1::ReserveOnLoanReply { reserve: Some(reserve), loan }), descriptor))
}
