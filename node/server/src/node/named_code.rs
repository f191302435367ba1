//! Stores in the standard class a default code that an operator has given to `init` of release 0.1.0. Only the
//! founders of the cluster can tell it from one that becomes `auto` (`config::must_record_code`).

use std::time::Duration;

use meridian_control::Control;
use meridian_object::{ClassSettings, Objects, STANDARD_CLASS};
use meridian_types::ReplicaCode;
use meridian_workers::{Next, WorkError, Worker};

const START_PAUSE: Duration = Duration::from_millis(100);

pub(super) struct NamedCode {
    pub(super) objects: Objects,
    pub(super) control: Control,
}

impl Worker for NamedCode {
    fn name(&self) -> String {
        "record the default replica code".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let codes = self.control.codes();
        if !codes.is_known(ReplicaCode::NONE) {
            return Ok(Next::After(START_PAUSE));
        }
        let standard = codes.standard();
        let record = |settings: &mut ClassSettings| settings.choose(settings.choice().unwrap_or(standard));
        self.objects.buckets().put_class(STANDARD_CLASS, false, false, record).await?;
        Ok(Next::Done)
    }
}
