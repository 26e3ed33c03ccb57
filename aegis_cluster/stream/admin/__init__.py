"""Operations on a whole application: deploying it, resetting it, and skipping a failure."""
