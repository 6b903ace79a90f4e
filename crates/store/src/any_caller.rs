//! A type-erased [`Caller`]. Generic async code is compiled again in every crate that uses it. To avoid that, the quorum and `SCAN` code
//! use this one type and return boxed futures.

use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use lockgate_upstream::call::{BindError, CallError, Caller, ServerRun};
use lockgate_upstream::link::Link;
use lockgate_upstream::link::scripts::PipelinePosition;

/// A complete reply as the server sent it.
pub type RawReply = Result<Vec<u8>, CallError>;

type Binding = LocalBoxFuture<'static, Result<(AnyCaller, ServerRun), BindError>>;

/// A [`Caller`] behind a trait object. It can send commands and run scripts, but cannot identify a master or wait for replicas.
#[derive(Clone)]
pub struct AnyCaller(Rc<dyn DynCaller>);

impl AnyCaller {
    pub fn new(caller: impl Caller) -> AnyCaller {
        AnyCaller(Rc::new(caller))
    }
}

/// The object-safe subset of [`Caller`].
trait DynCaller {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply>;
    fn bind_to_run(&self) -> Binding;
    fn position(&self) -> Option<Rc<PipelinePosition>>;
    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>>;
    fn pin_to_link_for(&self, key: &[u8]) -> Option<AnyCaller>;
}

impl<C: Caller> DynCaller for C {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply> {
        Box::pin(Caller::call(self, request))
    }

    fn bind_to_run(&self) -> Binding {
        let binding = Caller::bind_to_run(self);
        Box::pin(binding.map(|bound| bound.map(|(caller, run)| (AnyCaller::new(caller), run))))
    }

    fn position(&self) -> Option<Rc<PipelinePosition>> {
        Caller::position(self)
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        Caller::link_for(self, key)
    }

    fn pin_to_link_for(&self, key: &[u8]) -> Option<AnyCaller> {
        Caller::pin_to_link_for(self, key).map(AnyCaller::new)
    }
}

#[allow(refining_impl_trait, reason = "the futures are boxed already, which spares their users a second box")]
impl Caller for AnyCaller {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply> {
        self.0.call(request)
    }

    fn bind_to_run(&self) -> Binding {
        self.0.bind_to_run()
    }

    fn position(&self) -> Option<Rc<PipelinePosition>> {
        self.0.position()
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        self.0.link_for(key)
    }

    fn pin_to_link_for(&self, key: &[u8]) -> Option<AnyCaller> {
        self.0.pin_to_link_for(key)
    }
}
