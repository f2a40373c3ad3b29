//! The components of a node, grouped into stages. The stages are started in order, and stopped in reverse order.
//!
//! Invariant: a stage starts only when the previous stage is ready, and stops only when the next stage has stopped. Components
//! of one stage do not need each other. The caller decides which stages there are, and can change them while they run.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::Instant;

use super::launcher::Launcher;
use super::spec::ComponentSpec;
use super::status::ComponentStatus;
use super::supervisor::{StartError, StopError, Supervisor, Watched};

/// Owns the supervisors of a node. Dropping it kills all components; [`Group::stop`] is the orderly way.
#[derive(Debug)]
pub struct Group {
    launcher: Launcher,
    stages: Vec<Vec<Supervisor>>,
    board: StatusBoard,
}

impl Group {
    pub fn new(launcher: Launcher) -> Group {
        Group { launcher, stages: Vec::new(), board: StatusBoard::default() }
    }

    /// Starts and stops components until exactly those of `plan` run. Works stage by stage, and waits until each stage is ready.
    ///
    /// A running component is left alone if its new spec starts the same process (see [`ComponentSpec::starts_the_same_process`]).
    /// A component with another spec is stopped and started again. A component that is missing from `plan` is stopped.
    ///
    /// # Errors
    /// For the first component that cannot be stopped, cannot be started or does not become ready in time. After an error, or if
    /// this future is dropped, the group still owns every running component. The caller can then stop them with [`Group::stop`],
    /// or apply another plan.
    pub async fn apply(&mut self, plan: Vec<Vec<ComponentSpec>>) -> Result<(), StartError> {
        self.stop_unplanned(&plan).await?;
        for (stage, specs) in plan.into_iter().enumerate() {
            for spec in specs {
                if !self.runs(&spec) {
                    self.start(stage, spec).await?;
                }
            }
            try_join_all(self.stages.get(stage).into_iter().flatten().map(Supervisor::ready)).await?;
        }
        Ok(())
    }

    /// Like [`Group::apply`] for one stage. The other stages are neither changed nor waited for.
    pub async fn apply_stage(&mut self, stage: usize, specs: Vec<ComponentSpec>) -> Result<(), StartError> {
        self.replace_stage(stage, specs).await?;
        try_join_all(self.stages.get(stage).into_iter().flatten().map(Supervisor::ready)).await.map(drop)
    }

    /// Like [`Group::apply_stage`], but returns as soon as the processes run.
    pub async fn replace_stage(&mut self, stage: usize, specs: Vec<ComponentSpec>) -> Result<(), StartError> {
        let specs_of = |stage: &Vec<Supervisor>| stage.iter().map(|running| running.spec().clone()).collect();
        let mut plan: Vec<Vec<ComponentSpec>> = self.stages.iter().map(specs_of).collect();
        if let Some(planned) = plan.get_mut(stage) {
            planned.clone_from(&specs);
        }
        self.stop_unplanned(&plan).await?;
        for spec in specs {
            if !self.runs(&spec) {
                self.start(stage, spec).await?;
            }
        }
        Ok(())
    }

    /// Stops the components that are missing from the plan or have another spec in it, the last stage first.
    async fn stop_unplanned(&mut self, plan: &[Vec<ComponentSpec>]) -> Result<(), StartError> {
        for stage in (0..self.stages.len()).rev() {
            let planned = plan.get(stage).map(Vec::as_slice).unwrap_or_default();
            let is_planned = |running: &Supervisor| {
                planned.iter().any(|spec| running.spec().starts_the_same_process(spec))
            };
            let unplanned = self.stages[stage].iter_mut().filter(|running| !is_planned(running));
            // Each component gets the grace period of its own stop policy.
            let stops = unplanned.map(|supervisor| supervisor.stop_within_grace());
            let stopped = join_all(stops).await;
            // Remove the supervisors before returning any error, so that the next call of `apply` starts all of these components
            // again. If a component did not stop, that start first tries once more to end its old process.
            self.stages[stage].retain(is_planned);
            self.publish();
            stopped.into_iter().collect::<Result<Vec<()>, StopError>>()?;
        }
        Ok(())
    }

    fn runs(&self, spec: &ComponentSpec) -> bool {
        self.stages.iter().flatten().any(|supervisor| supervisor.name() == spec.name)
    }

    async fn start(&mut self, stage: usize, spec: ComponentSpec) -> Result<(), StartError> {
        let supervisor = Supervisor::start(spec, &self.launcher).await?;
        while self.stages.len() <= stage {
            self.stages.push(Vec::new());
        }
        // Store the supervisor before waiting for readiness, so that the component can be stopped if the start is cancelled.
        self.stages[stage].push(supervisor);
        self.publish();
        Ok(())
    }

    fn publish(&self) {
        self.board.set(self.stages.iter().flatten().map(Supervisor::watched).collect());
    }

    /// Returns a view of the status of all components that does not borrow the group.
    pub fn board(&self) -> StatusBoard {
        self.board.clone()
    }

    /// Stops everything, the last stage first. Components that have not stopped after `within` are killed. So this returns after
    /// `within` at the latest, plus the few seconds that the kernel may take to end killed processes.
    pub async fn stop(&mut self, within: Duration) -> Vec<StopError> {
        let deadline = Instant::now() + within;
        let mut errors = Vec::new();
        while let Some(stage) = self.stages.last_mut() {
            let stops = stage.iter_mut().map(|supervisor| supervisor.stop(deadline));
            errors.extend(join_all(stops).await.into_iter().filter_map(Result::err));
            self.stages.pop();
        }
        errors
    }
}

/// The status of every component of a group, in the order of their start.
#[derive(Clone, Debug, Default)]
pub struct StatusBoard(Arc<Mutex<Vec<Watched>>>);

impl StatusBoard {
    pub fn snapshot(&self) -> Vec<ComponentStatus> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().map(Watched::snapshot).collect()
    }

    fn set(&self, components: Vec<Watched>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = components;
    }
}
