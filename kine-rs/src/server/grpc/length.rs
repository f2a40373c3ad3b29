//! The header before each gRPC message, and the limit on the length that it announces.

use tonic::Status;

/// Length of gRPC's header of a message: a flag for compression, and the length.
pub const HEADER_BYTES: usize = 5;

/// Refuses a message that is too large, with grpc-go's error, as soon as its length is known.
pub fn check_length(length: usize, bytes_max: usize) -> Result<(), Status> {
    if length > bytes_max {
        let text = format!("grpc: received message larger than max ({length} vs. {bytes_max})");
        return Err(Status::resource_exhausted(text));
    }
    Ok(())
}
