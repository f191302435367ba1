//! Whether a user may do something: a question to the REST port, which the S3 gateway evaluates.
