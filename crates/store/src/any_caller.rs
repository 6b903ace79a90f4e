//! A type-erased [`Caller`]. The quorum and `SCAN` code keep their callers in fields and closures, and need no type parameter with this one.

use std::rc::Rc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use lockgate_upstream::call::{BindToRunError, CallError, Caller, ServerRun};
use lockgate_upstream::link::Link;
use lockgate_upstream::link::scripts::PipelinePosition;

/// A complete reply as the server sent it.
pub type RawReply = Result<Vec<u8>, CallError>;

type BindToRunFuture = LocalBoxFuture<'static, Result<(TypeErasedCaller, ServerRun), BindToRunError>>;

/// A [`Caller`] behind a trait object. It can send commands and run scripts, but cannot identify a master or wait for replicas.
#[derive(Clone)]
pub struct TypeErasedCaller(Rc<dyn DynCaller>);

impl TypeErasedCaller {
    pub fn new(caller: impl Caller) -> TypeErasedCaller {
        TypeErasedCaller(Rc::new(caller))
    }
}

/// The object-safe subset of [`Caller`].
trait DynCaller {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply>;
    fn bind_to_run(&self) -> BindToRunFuture;
    fn position(&self) -> Option<Rc<PipelinePosition>>;
    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>>;
    fn pin_to_link_for(&self, key: &[u8]) -> Option<TypeErasedCaller>;
}

impl<C: Caller> DynCaller for C {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply> {
        Box::pin(Caller::call(self, request))
    }

    fn bind_to_run(&self) -> BindToRunFuture {
        let binding = Caller::bind_to_server_run(self);
        Box::pin(binding.map(|bound| bound.map(|(caller, run)| (TypeErasedCaller::new(caller), run))))
    }

    fn position(&self) -> Option<Rc<PipelinePosition>> {
        Caller::pipeline_position(self)
    }

    fn link_for(&self, key: &[u8]) -> Option<Rc<Link>> {
        Caller::link_for_key(self, key)
    }

    fn pin_to_link_for(&self, key: &[u8]) -> Option<TypeErasedCaller> {
        Caller::pin_to_link_for_key(self, key).map(TypeErasedCaller::new)
    }
}

#[allow(refining_impl_trait, reason = "the futures are boxed already, which spares their users a second box")]
impl Caller for TypeErasedCaller {
    fn call(&self, request: Vec<u8>) -> LocalBoxFuture<'static, RawReply> {
        self.0.call(request)
    }

    fn bind_to_server_run(&self) -> BindToRunFuture {
        self.0.bind_to_run()
    }

    fn pipeline_position(&self) -> Option<Rc<PipelinePosition>> {
        self.0.position()
    }

    fn link_for_key(&self, key: &[u8]) -> Option<Rc<Link>> {
        self.0.link_for(key)
    }

    fn pin_to_link_for_key(&self, key: &[u8]) -> Option<TypeErasedCaller> {
        self.0.pin_to_link_for(key)
    }
}
